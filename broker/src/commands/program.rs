//! Runs the command that `unibus-node` was started with.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use unibus_host::files::holds_secret;

use super::args::{Admin, AdminAdd, BundleOptions, CheckConfig, Cli, Command, Probe, Recover, Restore, Run};
use super::bundled::{INSTALLED_BUNDLE, INSTALLED_CONFIG};
use super::start::ConfigSources;
use super::{
    admin_add, bundled, check_config, check_host, dev, fill, install, owner, plan, probe, recover, restore, run,
};
use crate::env::telemetry;
use crate::node::Fault;
use crate::setup::config::{self, NodeFile};
use crate::setup::{bundle, resolve};

/// Runs `unibus-node` with the arguments of the process; `--version` prints `version`.
///
/// This function is in the library because an `async` function is compiled in the crate that runs it. In the binary
/// crate, it would compile the node a second time.
pub fn main(version: &str) -> ExitCode {
    if std::env::args_os().any(|argument| holds_secret(&argument.to_string_lossy())) {
        let message = "an argument holds credentials, which are not shown; expected a name or the path of a file";
        Cli::command().error(ErrorKind::InvalidValue, message).exit();
    }
    let (command, matches) = parse_command_line().unwrap_or_else(|refused| {
        if refused.kind() == ErrorKind::DisplayVersion {
            // A closed pipe is no failure.
            writeln!(std::io::stdout(), "unibus-node {version}").ok();
            std::process::exit(0);
        }
        refused.exit()
    });
    let (exit_code, why) = match execute_command(command, &matches) {
        Ok(()) => return ExitCode::SUCCESS,
        Err(Fault::Failed(why)) => (ExitCode::FAILURE, why),
        // The package's unit does not restart the node after this code.
        Err(Fault::Refused(why)) => (ExitCode::from(2), why),
    };
    eprintln!("unibus-node: {why}");
    exit_code
}

/// Parses the command line. Also returns clap's raw arguments of the innermost subcommand, which know whether a value
/// comes from a flag, a variable or a default.
fn parse_command_line() -> Result<(Command, ArgMatches), clap::Error> {
    let mut matches = Cli::command().try_get_matches()?;
    let cli = Cli::from_arg_matches(&matches)?;
    while let Some((_, inner)) = matches.remove_subcommand() {
        matches = inner;
    }
    Ok((cli.command, matches))
}

fn is_given_on_command_line(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Sets `config` to the node's `node.toml` inside its bundle, if it has one. A flag takes precedence over an
/// environment variable, and both over the files of this host's node.
fn select_config_path(config: &mut PathBuf, bundled: &BundleOptions, matches: &ArgMatches) -> Result<(), String> {
    let BundleOptions { bundle, name } = bundled.clone();
    let refuse = |kind, message: &str| Cli::command().error(kind, message).exit();
    if is_given_on_command_line(matches, "config") && is_given_on_command_line(matches, "bundle") {
        refuse(ErrorKind::ArgumentConflict, "pass either a node.toml or --bundle, not both");
    }
    let is_default = matches.value_source("config") == Some(ValueSource::DefaultValue);
    let installed = Some(PathBuf::from(INSTALLED_BUNDLE)).filter(|bundle| is_default && bundle.exists());
    let needs_bundle = name.is_some() || matches.try_get_one::<String>("form_until").is_ok_and(|until| until.is_some());
    match bundle.or(installed) {
        Some(_) if is_given_on_command_line(matches, "config") => {}
        Some(bundle) => *config = bundled::select_node_config_path(&bundle, name.as_deref())?,
        None if needs_bundle => refuse(ErrorKind::MissingRequiredArgument, "--name and --form-until need --bundle"),
        None if is_default && !config.exists() => {
            let message = format!(
                "found neither {INSTALLED_BUNDLE} nor {INSTALLED_CONFIG}; run the command as root on a node's host, \
                 or name the node with --bundle or --config"
            );
            refuse(ErrorKind::MissingRequiredArgument, &message);
        }
        None => {}
    }
    Ok(())
}

fn execute_command(mut command: Command, matches: &ArgMatches) -> Result<(), Fault> {
    if let Command::CheckConfig(CheckConfig { config, bundled })
    | Command::Run(Run { config, bundled, .. })
    | Command::Recover(Recover { config, bundled, .. })
    | Command::Admin(Admin::Add(AdminAdd { config, bundled, .. })) = &mut command
    {
        select_config_path(config, bundled, matches)?;
    }
    let outcome = match command {
        Command::Run(args) => return run_node(&args),
        Command::Dev { cluster, options } => block_on(dev::run(&cluster, &options)),
        Command::Demo(args) => block_on(dev::demo(&args)),
        Command::Install(args) => install::run(&args),
        Command::Plan(args) => plan::run(&args),
        Command::CheckConfig(args) => check_node_config(&args),
        Command::CheckHost(args) => check_host::run(&args),
        Command::Probe(args) => probe_node(args, matches),
        Command::Recover(args) => recover_node(&args),
        Command::Restore(Restore { backup, fill: true, bundle: Some(bundle), name, .. }) => {
            fill_node_data_dir(&backup, &bundled::select_node_config_path(&bundle, name.as_deref())?)
        }
        Command::Restore(args) => block_on(restore::run(
            &args,
            args.bundle.as_deref().filter(|_| is_given_on_command_line(matches, "bundle")),
        )),
        Command::Admin(Admin::Add(args)) => block_on(admin_add::run(&args)),
        Command::Completions(args) => {
            clap_complete::generate(args.shell, &mut Cli::command(), "unibus-node", &mut std::io::stdout());
            Ok(())
        }
        Command::Man(args) => {
            let written = clap_mangen::generate_to(Cli::command(), &args.dir);
            written
                .map_err(|error| format!("write man pages to {}: {error}; the folder must exist", args.dir.display()))
        }
    };
    Ok(outcome?)
}

fn block_on<T, E: From<String>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("start the runtime: {error}"))?;
    let outcome = runtime.block_on(work);
    // A pending read of standard input cannot be cancelled; nothing else is left to wait for.
    runtime.shutdown_background();
    outcome
}

fn load_node_config(path: &Path) -> Result<NodeFile, String> {
    config::own_overrides().and_then(|overrides| config::load(path, &overrides)).map_err(|error| error.to_string())
}

fn check_node_config(args: &CheckConfig) -> Result<(), String> {
    let path = &args.config;
    let file = load_node_config(path)?;
    owner::switch_user_for_reading(path, &file)?;
    let file = block_on(bundled::with_stored_identity(path, file))?;
    block_on(check_config::run(path, &file))
}

fn run_node(args: &Run) -> Result<(), Fault> {
    let path = &args.config;
    let sources = ConfigSources::new(args)?;
    let is_bundled = bundle::containing(path).is_some();
    let file = sources.load_node_file()?;
    owner::switch_user_for_writing(path, &file)?;
    let mut launch = sources.load_launch_config(&file)?;
    let _telemetry = telemetry::start(file.log.as_deref(), resolve::log_format(&file)?, &file.name)?;
    telemetry::abort_on_panic();
    run::forbid_core_dumps()?;

    // Only `dev` passes this hidden flag.
    let with_stdin = args.exit_with_stdin;
    let mut stop = Box::pin(async move {
        if let Err(error) = run::stop_requested(with_stdin).await {
            tracing::error!(%error, "listen for signals");
        }
    });
    let data_dir = launch.resolved.data_dir.clone();
    let ran = block_on(async move {
        if is_bundled {
            launch = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                identified = Box::pin(sources.determine_identity(launch)) => identified?,
            };
        }
        Box::pin(run::run(launch, with_stdin, stop)).await
    });
    ran.map_err(|fault| match owner::check_data_dir_ownership(&data_dir) {
        Ok(()) => fault,
        Err(foreign) => format!("{fault}\n{foreign}").into(),
    })
}

fn probe_node(Probe { what, mut config, bundled }: Probe, matches: &ArgMatches) -> Result<(), String> {
    let chosen = select_config_path(&mut config, &bundled, matches).map(|()| config);
    let BundleOptions { bundle, name } = bundled;
    let is_mistyped = is_given_on_command_line(matches, "bundle") && bundle.is_some_and(|bundle| !bundle.is_file());
    let target = if is_given_on_command_line(matches, "config") || is_mistyped {
        probe::Target::Config(chosen?)
    } else {
        probe::Target::Deployed { config: chosen, name }
    };
    block_on(probe::run(what, target))
}

fn recover_node(args: &Recover) -> Result<(), String> {
    let path = &args.config;
    let file = load_node_config(path)?;
    owner::switch_user_for_writing(path, &file)?;
    let file = block_on(bundled::with_stored_identity(path, file))?;
    let resolved = resolve::resolve(path, &file).map_err(|problems| resolve::listed(path, &problems))?;
    // Handshakes under ids that a node does not have are expected to fail.
    let filter = "warn,unibus_broker::cluster::peer::refusals=off";
    let _telemetry = telemetry::start(Some(filter), resolve::log_format(&file)?, &resolved.name)?;
    block_on(recover::run(resolved, args.others_are_lost))
}

fn fill_node_data_dir(archive: &Path, path: &Path) -> Result<(), String> {
    let file = load_node_config(path)?;
    owner::switch_user_for_writing(path, &file)?;
    let resolved = resolve::resolve(path, &file).map_err(|problems| resolve::listed(path, &problems))?;
    block_on(fill::fill_data_dir(archive, &resolved))
}
