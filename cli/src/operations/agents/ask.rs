//! Gives an agent a task, and waits for its answer.

use std::time::Duration;

use unibus_client::{Messages, Received};
use unibus_proto::id::Handle;

use crate::base::exit::{Failure, Result};
use crate::base::input::SizeLimit;
use crate::base::output::preview;
use crate::base::random::random_hex_id;
use crate::base::stop::interrupted;
use crate::base::time::format_duration;
use crate::operations::envelope::{AgentRoom, Envelope, OUTCOME_FAILED, OUTCOME_LATER, outcome_of};
use crate::operations::{Context, Summary, answers};
use crate::session::{During, bus, publisher_on};

/// The answer of an agent.
pub struct Answer {
    /// The id of the task's message, as `ROOM/SEQUENCE`.
    pub task: String,
    /// The id of the answer's message, as `ROOM/SEQUENCE`.
    pub id: String,
    pub thread: String,
    pub text: String,
    /// The ids of the files that belong to the answer.
    pub files: Vec<String>,
    /// An error if the agent gave up on the task. In that case, `text` has the agent's reason.
    pub outcome: Result<()>,
}

impl Answer {
    /// Returns the answer's text with a hint for each attached file. The caller must report an error in `outcome`
    /// separately.
    pub fn summary(&self) -> Summary {
        self.files.iter().fold(Summary::line(&self.text), |summary, file| {
            summary.hint(format!("the answer has a file: unibusctl blob get {}", preview(file.as_bytes(), None)))
        })
    }
}

/// Gives an agent a task, and waits at most `wait` for its answer. `on_stored` is called once the task is stored.
pub async fn ask(
    cx: &Context,
    agent: &Handle,
    task: Vec<u8>,
    wait: Duration,
    on_stored: impl FnOnce(),
) -> Result<Answer> {
    let bus = &bus(cx.client.clone())?;
    let step = format!("ask {agent}");
    let inbox = AgentRoom::In.of_user(agent).map_err(Failure::usage)?;
    SizeLimit::MESSAGE.check(&task).map_err(|failure| failure.during(&step))?;
    let text = String::from_utf8(task);
    let text = text.map_err(|_| Failure::usage(format!("{step}: found binary data, expected text in UTF-8")))?;
    let publisher = publisher_on(bus, &inbox, |publisher| publisher).await?;
    let user = bus.identity().handle.as_str();
    let room = answers::subject(bus, agent.as_str(), user).await?;
    let start = answers::ensure_answer_room(bus, agent.as_str(), user).await?.head + 1;
    // A room that this device refuses must be found out before the task is sent.
    let mut messages = bus.subscribe(room.as_str()).content_max(0).from_sequence(start).await.during(&step)?;

    let thread = random_hex_id();
    let envelope = Envelope { text, thread: Some(thread.clone()), reply_to: Some(room.clone()), files: Vec::new() };
    let sequence = publisher.send(envelope.to_message()).await.during(&step)?.sequence;
    on_stored();
    // The task is stored even if this fails, and the nodes then forget the producer later.
    drop(publisher.release().await);

    let later = |failure: Failure| failure.partly().remedy(format!("unibusctl sub {room} --from {start}"));
    let answer = tokio::select! {
        answer = wait_for_answer(cx, &mut messages, agent, &thread) => {
            answer.map_err(|failure| later(failure.during(&step)))?
        }
        () = tokio::time::sleep(wait) => {
            let message = format!(
                "{step}: the task is stored as {inbox}/{sequence}, but no answer came within {}",
                format_duration(wait)
            );
            return Err(later(Failure::local(message)));
        }
        () = interrupted() => return Err(later(Failure::interrupted())),
    };

    let Envelope { text, files, .. } = Envelope::of(&answer);
    let task = format!("{inbox}/{sequence}");
    let outcome = match outcome_of(&answer) {
        Some(OUTCOME_FAILED) => Err(Failure::local(format!("{step}: the agent has given up task {task}"))),
        _ => Ok(()),
    };
    Ok(Answer { task, id: format!("{room}/{}", answer.sequence), thread, text, files, outcome })
}

async fn wait_for_answer(cx: &Context, messages: &mut Messages, agent: &Handle, thread: &str) -> Result<Received> {
    while let Some(message) = messages.next().await {
        let message = message.during("wait for the answer")?;
        let envelope = Envelope::of(&message);
        if &*message.user != agent.as_str() || envelope.thread.as_deref() != Some(thread) {
            continue;
        }
        if outcome_of(&message) != Some(OUTCOME_LATER) {
            return Ok(message);
        }
        cx.notify(format!("{agent} will answer later: {}", preview(envelope.text.as_bytes(), None)));
    }
    Err(Failure::local("wait for the answer: the subscription has ended"))
}
