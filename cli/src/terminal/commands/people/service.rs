//! Dispatches the `service` commands, and implements `service new`, which creates the user of a program.

mod refresh;
mod rekey;
mod rotate;

use serde_json::{Value, json};

use crate::base::exit::{Exit, Result};
use crate::base::output::Output;
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::operations::people::bundle::output_file;
use crate::operations::people::service::{self, CreatedService, NewService};
use crate::operations::rooms::role_name;
use crate::terminal::args::{Global, ServiceCommand, ServiceNewArgs};
use crate::terminal::context;

/// Runs a `service` command, and returns the exit code.
pub async fn run(command: &ServiceCommand, global: &Global, out: Output) -> Result<u8> {
    let cx = &context(global, out)?;
    match command {
        ServiceCommand::New(args) => create_service(cx, args, out).await.map(|()| Exit::Done.number()),
        ServiceCommand::Rotate(args) => {
            let rotated = Box::pin(rotate::run(cx, args, out)).await;
            rotated.map_err(|failure| failure.during(format!("rotate {}", args.name)))
        }
        ServiceCommand::Refresh(args) => Box::pin(refresh::run(cx, args, out)).await,
    }
}

async fn create_service(cx: &Context, args: &ServiceNewArgs, out: Output) -> Result<()> {
    let name = &args.name;
    let input = NewService {
        name: name.clone(),
        rooms: [&args.rooms[..], &args.new_rooms].concat(),
        new_rooms: args.new_rooms.iter().map(|room| room.subject.clone()).collect(),
        file: output_file(name, args.out.as_deref()),
        keeper: args.keeper.clone(),
        creates: args.creates.clone(),
    };
    let rescue = |line: &str| {
        out.json_or_text("service", || json!({ "name": name.as_str(), "credentials": line }), || line.into()).ok();
    };
    let created = service::create(cx, &input, &rescue).await?;

    if let Err(failure) = out.report("service", || created_service_json(&input, &created), &created.summary()) {
        if input.file.is_none() {
            out.warn(WarningCode::StepFailed.with(format!(
                "the service {name} was created, but its bundle could not be printed and is lost; run: \
                 unibusctl service rotate {name}"
            )));
        }
        return Err(failure.during(format!("create the service {name}")));
    }
    let recorded = Box::pin(created.record_printed_addresses(&cx.client)).await;
    recorded.map_err(|failure| failure.during(format!("create the service {name}")))?;
    created.warn_of_obstacles(cx).await;
    Ok(())
}

fn created_service_json(input: &NewService, created: &CreatedService<'_>) -> Value {
    let bundle = &created.bundle;
    let line = bundle.to_text();
    let rooms =
        input.rooms.iter().map(|room| json!({ "subject": room.subject.as_str(), "role": role_name(room.role) }));
    json!({
        "name": input.name.as_str(),
        "created_now": !created.user_existed,
        "device": bundle.identity.device_id().to_string(),
        "key_fingerprint": bundle.identity.public_card().fingerprint(),
        "rooms": rooms.collect::<Vec<_>>(),
        "credentials_file": input.file.as_ref().map(|path| path.display().to_string()),
        "keeper_file": input.keeper.as_ref().map(|path| path.display().to_string()),
        "credentials": input.file.is_none().then_some(&**line),
    })
}
