//! Runs the command that `unibus-node` was started with.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use unibus_proto::files::holds_secret;
use unibus_proto::version::VERSION;

use super::args::{
    Admin, AdminAdd, AdmitOptions, BundleOptions, CheckConfig, Cli, Command, INSTALL, Join, Probe, Recover,
    RestoreOptions, Run, RunOptions,
};
use super::bundled::{INSTALLED_BUNDLE, INSTALLED_CONFIG};
use super::start::ConfigSources;
use super::{
    admin_add, bundled, check_config, check_host, dev, fill, install, join, owner, plan, probe, recover, restore, run,
};
use crate::env::telemetry;
use crate::setup::config::{self, NodeFile};
use crate::setup::{bundle, resolve};

/// Like [`main_with_version`], but `--version` prints no Git commit.
pub fn main() -> ExitCode {
    main_with_version(VERSION)
}

/// Runs `unibus-node` with the arguments of the process; `--version` prints `version`.
///
/// This function is in the library because an `async` function is compiled in the crate that runs it. In the binary
/// crate, it would compile the node a second time.
pub fn main_with_version(version: &str) -> ExitCode {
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
    let outcome = match command {
        Some(command) => execute_command(command, &matches),
        None => install::run(&parse_extra_options(&matches)),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("unibus-node: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Parses the command line. Also returns clap's raw arguments of the innermost subcommand, from which the options that
/// [`Cli`] has no fields for are read. The command is `None` for `install`, which has no variant.
fn parse_command_line() -> Result<(Option<Command>, ArgMatches), clap::Error> {
    let mut matches = Cli::command().try_get_matches()?;
    let cli = (matches.subcommand_name() != Some(INSTALL)).then(|| Cli::from_arg_matches(&matches)).transpose()?;
    while let Some((_, inner)) = matches.remove_subcommand() {
        matches = inner;
    }
    Ok((cli.map(|cli| cli.command), matches))
}

fn parse_extra_options<T: FromArgMatches>(matches: &ArgMatches) -> T {
    T::from_arg_matches(matches).unwrap_or_else(|refused| refused.exit())
}

fn is_given_on_command_line(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Sets `config` to the node's `node.toml` inside its bundle, if it has one. A flag takes precedence over an
/// environment variable, and both over the files of this host's node.
fn select_config_path(config: &mut PathBuf, matches: &ArgMatches) -> Result<(), String> {
    let BundleOptions { bundle, name } = parse_extra_options(matches);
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

fn execute_command(mut command: Command, matches: &ArgMatches) -> Result<(), String> {
    if let Command::CheckConfig(CheckConfig { config })
    | Command::Run(Run { config, .. })
    | Command::Recover(Recover { config, .. })
    | Command::Admin(Admin::Add(AdminAdd { config, .. })) = &mut command
    {
        select_config_path(config, matches)?;
    }
    match command {
        Command::Dev(args) => block_on(dev::run_with(&args, &parse_extra_options(matches))),
        Command::Demo(args) => block_on(dev::demo(&args)),
        Command::Plan(args) => plan::run_with(&args, &parse_extra_options(matches)),
        Command::CheckConfig(args) => check_node_config(&args),
        Command::CheckHost(args) => check_host::run(&args),
        Command::Run(args) => run_node(&args, &parse_extra_options(matches)),
        Command::Probe(args) => probe_node(args, matches),
        Command::Join(args) => join_cluster(&args),
        Command::Admit(args) => plan::admit_with_spares(&args, &parse_extra_options::<AdmitOptions>(matches).healed),
        Command::Recover(args) => recover_node(&args),
        Command::Restore(args) => match parse_extra_options::<RestoreOptions>(matches) {
            RestoreOptions { fill: true, bundle: Some(bundle), name } => {
                fill_node_data_dir(&args.backup, &bundled::select_node_config_path(&bundle, name.as_deref())?)
            }
            RestoreOptions { bundle, .. } => block_on(restore::run_with(
                &args,
                bundle.as_deref().filter(|_| is_given_on_command_line(matches, "bundle")),
            )),
        },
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
    }
}

fn block_on<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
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

fn run_node(args: &Run, options: &RunOptions) -> Result<(), String> {
    let path = &args.config;
    let sources = ConfigSources::new(args, options)?;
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
        Box::pin(run::run_with(launch, with_stdin, stop)).await
    });
    ran.map_err(|why| match owner::check_data_dir_ownership(&data_dir) {
        Ok(()) => why,
        Err(foreign) => format!("{why}\n{foreign}"),
    })
}

fn probe_node(Probe { what, mut config }: Probe, matches: &ArgMatches) -> Result<(), String> {
    let chosen = select_config_path(&mut config, matches).map(|()| config);
    let BundleOptions { bundle, name } = parse_extra_options(matches);
    let is_mistyped = is_given_on_command_line(matches, "bundle") && bundle.is_some_and(|bundle| !bundle.is_file());
    let target = if is_given_on_command_line(matches, "config") || is_mistyped {
        probe::Target::Config(chosen?)
    } else {
        probe::Target::Deployed { config: chosen, name }
    };
    block_on(probe::run_with(what, target))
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

fn join_cluster(args: &Join) -> Result<(), String> {
    let config = block_on(join::set_up(args))?;
    if args.no_run {
        eprintln!(
            "next, install the systemd unit and start the node, as described in {}",
            args.dir.join("README.txt").display()
        );
        return Ok(());
    }
    run_node(&Run { config, ..Run::default() }, &RunOptions::default())
}
