//! The command `kv run`, which runs a program with a room's keys as environment variables, and can restart it when they
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, sleep_until};
use unibus_client::state::{Change, Entry, RoomState, Watch};
use unibus_client::{Client, Error};
use unibus_proto::code::ErrorCode;

use super::state_of;
use crate::base::exit::{Failure, Result};
use crate::base::input::has_stray_newline;
use crate::base::output::Output;
use crate::base::parse::is_variable_name;
use crate::base::warning::{Warning, WarningCode};
use crate::session::During;
use crate::terminal::args::{KvRunArgs, ReloadSignal};
use crate::terminal::supervisor::foreground::{ForegroundCommand, ForwardedSignals};
use crate::terminal::supervisor::{Variables, preflight};

/// Delay between a change and the reaction to it, so that keys that are written together cause only one restart.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(500);
/// Pause before the watch is retried after an error.
const WATCH_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Pause before a failed restart of the command is retried.
const RESTART_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How long to keep trying to start the command again after it was stopped. It is long enough for a new executable to
/// be copied into place.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Environment variables that can make a loader, a shell or an interpreter run other code, separated by spaces. No such
/// list can be complete.
const UNSAFE_VARIABLES: &str = "BASH_ENV BASHOPTS CDPATH CLASSPATH DOTNET_STARTUP_HOOKS ENV GCONV_PATH GIT_SSH_COMMAND \
    GLIBC_TUNABLES HOME IFS JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS NODE_OPTIONS NODE_PATH OPENSSL_CONF PATH PERL5LIB PERL5OPT \
    PERLLIB PHPRC PROMPT_COMMAND PS4 PYTHONHOME PYTHONPATH PYTHONSTARTUP RUBYLIB RUBYOPT SHELL SHELLOPTS ZDOTDIR \
    _JAVA_OPTIONS";
/// Prefixes of the variables of the dynamic loaders of Linux and macOS, and of those with which an SDK finds its library
/// and its credentials.
const UNSAFE_PREFIXES: [&str; 3] = ["LD_", "DYLD_", "UNIBUS_"];
const UNCHANGED_VALUES_NOTE: &str = "the command keeps its earlier values";

/// Runs `kv run`, and returns the exit code of the user's command.
pub async fn run(client: &Client, args: &KvRunArgs, out: Output) -> Result<u8> {
    ForwardedSignals::ignore_reloads();
    let mut values = VariableWatch::new(client, state_of(client, &args.subject).await?, args);
    values.apply_next_change().await?;
    let wanted = values.variables()?;
    check_variables(&wanted, args)?;
    newline_warnings(&wanted, args).into_iter().for_each(|warning| out.warn(warning));

    let signals = ForwardedSignals::listen();
    if let Some(reload) = args.signal {
        // Under `nohup`, the command would inherit that the signal is ignored. A handler here resets it to the default.
        drop(unix::signal(SignalKind::from_raw(Signal::from(reload).as_raw()))?);
    }
    let started = ForegroundCommand::start(&args.command, &wanted, args.grace).await;
    // The check explains more than the system's error does.
    let command = started
        .map_err(|failure| preflight::check_command_can_start(&args.command, &wanted).err().unwrap_or(failure))?;
    SupervisedCommand { args, out, command, signals, wanted, outdated_variables: None, last_failure: None }
        .supervise_until_exit(&mut values)
        .await
}

/// Supervises the user's command across all its restarts.
struct SupervisedCommand<'a> {
    args: &'a KvRunArgs,
    out: Output,
    command: ForegroundCommand,
    signals: ForwardedSignals,
    /// The newest usable environment variables, with which the command should run.
    wanted: Variables,
    /// The old environment variables of a command that is being stopped for a restart. `None` at all other times.
    outdated_variables: Option<Variables>,
    /// The last reported reason why the newest values cannot be used. It is kept so that it is reported only once.
    last_failure: Option<Failure>,
}

impl SupervisedCommand<'_> {
    /// Reacts to changed values until the command exits and is not to be restarted. Returns its exit code.
    async fn supervise_until_exit(&mut self, values: &mut VariableWatch<'_>) -> Result<u8> {
        let reacts = self.args.restart || self.args.signal.is_some();
        loop {
            let ended = tokio::select! {
                ended = self.command.wait(&mut self.signals) => ended,
                changed = values.wait_for_changed_variables(), if reacts => {
                    self.on_change(changed, values);
                    continue;
                }
            };
            self.command.warn_if_killed(self.out);

            if self.outdated_variables.is_some() && values.report_at.is_some() {
                let changed = values.wait_for_changed_variables().await;
                self.on_change(changed, values);
            }
            self.signals.drain();
            match self.outdated_variables.take() {
                Some(earlier) if !self.signals.is_stop_requested() => self.restart(&earlier).await?,
                _ => return ended.exit_code(),
            }
        }
    }

    fn on_change(&mut self, changed: Result<Variables>, values: &mut VariableWatch<'_>) {
        if self.signals.is_stop_requested() || (self.command.has_ended() && self.outdated_variables.is_none()) {
            return;
        }
        match changed.map(|changed| self.apply_variables(changed)) {
            Ok(Ok(())) => self.last_failure = None,
            Ok(Err(failure)) => {
                values.retry_at = Some(Instant::now() + RESTART_RETRY_PAUSE);
                if self.last_failure.replace(failure.clone()).as_ref() != Some(&failure) {
                    self.out.failure(&failure.during(UNCHANGED_VALUES_NOTE));
                }
            }
            Err(failure) => {
                self.out.failure(&failure.during(UNCHANGED_VALUES_NOTE));
            }
        }
    }

    /// Applies changed variables: sends the command the reload signal, or begins to stop it for a restart. Fails if the
    /// command could not be started with the new variables.
    fn apply_variables(&mut self, changed: Variables) -> Result<()> {
        let args = self.args;
        if changed == self.wanted {
            return Ok(());
        }
        if let Some(signal) = args.signal {
            self.wanted = changed;
            self.command.signal(signal.into());
            return Ok(());
        }

        check_variables(&changed, args)?;
        preflight::check_command_can_start(&args.command, &changed)?;
        let warnings = &newline_warnings(&changed, args) - &newline_warnings(&self.wanted, args);
        warnings.into_iter().for_each(|warning| self.out.warn(warning));
        let earlier = std::mem::replace(&mut self.wanted, changed);
        if self.outdated_variables.is_none() {
            self.outdated_variables = Some(earlier);
            self.signals.take_hangup();
            self.out.hint(format!("the values of {} have changed; restarting the command", args.subject));
            self.command.stop(args.grace);
        }
        Ok(())
    }

    /// Starts the command again, and passes on a SIGHUP that has arrived since the restart began.
    async fn restart(&mut self, earlier: &Variables) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(failure) = self.start(earlier).await {
            self.out.hint(format!("waiting: {}", failure.message));
            sleep(RESTART_RETRY_PAUSE).await;
            self.signals.drain();
            if self.signals.is_stop_requested() || Instant::now() >= deadline {
                return Err(failure);
            }
        }
        if self.signals.take_hangup() {
            self.command.signal(Signal::HUP);
        }
        Ok(())
    }

    /// Starts the command with the newest environment variables. If that fails, starts it with the `earlier` ones, and
    /// reports the failure.
    async fn start(&mut self, earlier: &Variables) -> Result<()> {
        let KvRunArgs { command, grace, .. } = self.args;
        self.command = match ForegroundCommand::start(command, &self.wanted, *grace).await {
            Ok(started) => started,
            Err(failure) => {
                let started = ForegroundCommand::start(command, earlier, *grace).await?;
                self.out.failure(&failure.during(UNCHANGED_VALUES_NOTE));
                self.wanted.clone_from(earlier);
                started
            }
        };
        Ok(())
    }
}

/// Fails if the command would lack a value, and so might inherit another, or if the room's writers would control it.
fn check_variables(variables: &Variables, args: &KvRunArgs) -> Result<()> {
    let subject = &args.subject;
    if let Some(name) = args.only.iter().find(|name| !variables.contains_key(*name)) {
        let message = format!("--only names {name}, but room {subject} has no key {:?}", key_of(name, args));
        return Err(Failure::named("KEY_NOT_FOUND", message).remedy("put the key, or leave it out of --only"));
    }
    if variables.is_empty() {
        return Err(Failure::named("KEY_NOT_FOUND", format!("room {subject} has no keys for the command"))
            .remedy(format!("put them first, and compare --prefix with: unibusctl kv list {subject}")));
    }

    // Whoever names the variables has chosen them.
    for name in variables.keys().filter(|_| args.only.is_empty()) {
        let effect = if is_unsafe_variable(name) {
            "would let the room's writers run code on this machine"
        } else if std::env::var_os(name).is_some() {
            "would replace a variable that is already set"
        } else {
            continue;
        };
        return Err(Failure::of_code(
            ErrorCode::Invalid,
            format!("the key {} of {subject} {effect}", key_of(name, args)),
        )
        .remedy("name the variables that the command needs with --only, or delete the key"));
    }
    Ok(())
}

fn newline_warnings(variables: &Variables, args: &KvRunArgs) -> BTreeSet<Warning> {
    let warn = |name: &str| {
        WarningCode::StoredNewline.with(format!(
            "the value of key {:?} ends with a newline; `kv put --trim` stores a value without one",
            key_of(name, args)
        ))
    };
    variables.iter().filter(|(_, value)| has_stray_newline(value)).map(|(name, _)| warn(name)).collect()
}

fn key_of(variable: &str, args: &KvRunArgs) -> String {
    format!("{}{variable}", args.prefix.as_deref().unwrap_or_default())
}

fn is_unsafe_variable(name: &str) -> bool {
    UNSAFE_VARIABLES.split(' ').any(|known| known == name) || UNSAFE_PREFIXES.iter().any(|it| name.starts_with(it))
}

impl From<ReloadSignal> for Signal {
    fn from(signal: ReloadSignal) -> Self {
        match signal {
            ReloadSignal::Hup => Self::HUP,
            ReloadSignal::Usr1 => Self::USR1,
            ReloadSignal::Usr2 => Self::USR2,
        }
    }
}

/// Watches the keys of a room that have a given prefix, and turns them into environment variables.
struct VariableWatch<'a> {
    client: &'a Client,
    state: RoomState,
    watch: Watch,
    prefix: &'a str,
    /// The names of the wanted variables. If empty, all keys are wanted.
    only: &'a [String],
    step: String,
    entries: BTreeMap<String, Entry>,
    /// The time at which the changes collected so far are passed on as new variables. `None` if no change is pending.
    report_at: Option<Instant>,
    /// The time at which the variables are passed on again even if unchanged, so that a failed restart is retried.
    retry_at: Option<Instant>,
    /// The earliest time at which the watch continues after an error.
    resume_at: Instant,
}

impl<'a> VariableWatch<'a> {
    fn new(client: &'a Client, state: RoomState, args: &'a KvRunArgs) -> Self {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        Self {
            client,
            watch: state.watch(prefix),
            state,
            prefix,
            only: &args.only,
            step: format!("read the variables of {}", args.subject),
            entries: BTreeMap::new(),
            report_at: None,
            retry_at: None,
            resume_at: Instant::now(),
        }
    }

    /// Waits for the next change or snapshot of the room's keys, and applies it to the cached entries. Cancel safe.
    async fn apply_next_change(&mut self) -> Result<()> {
        sleep_until(self.resume_at).await;
        let mut change = Box::pin(self.watch.next()).await;
        if change.is_err() {
            match Box::pin(self.switch_to_recreated_room()).await {
                Ok(true) => change = Box::pin(self.watch.next()).await,
                Ok(false) => {}
                Err(refusal) => change = Err(refusal.into()),
            }
        }
        if change.is_err() {
            self.resume_at = Instant::now() + WATCH_RETRY_PAUSE;
        }
        match change.during(&self.step)? {
            Change::Snapshot(snapshot) => {
                self.entries = snapshot.entries.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
            }
            Change::Put(entry) => drop(self.entries.insert(entry.name.clone(), *entry)),
            Change::Removed { name, .. } => drop(self.entries.remove(&name)),
            _ => {}
        }
        Ok(())
    }

    /// Checks whether the watched room was removed and created again and, if so, watches the new room. Returns whether
    /// it has switched.
    ///
    /// It does not switch while keys are still being added to the new room, as by `backup extract`. It fails if a
    /// plaintext room has replaced an encrypted one.
    async fn switch_to_recreated_room(&mut self) -> std::result::Result<bool, Error> {
        let Ok(new) = state_of(self.client, self.state.subject()).await else { return Ok(false) };
        if new.room_id() == self.state.room_id() {
            return Ok(false);
        }
        if self.state.is_encrypted() && !new.is_encrypted() {
            let message = "the room was removed, and created again without encryption; to use its values, start \
                           `kv run` again";
            return Err(Error::new(ErrorCode::NotEncrypted, message));
        }
        if !self.entries.is_empty() && !self.seems_fully_populated(&new).await {
            return Ok(false);
        }
        self.watch = new.watch(self.prefix);
        self.state = new;
        Ok(true)
    }

    /// Returns whether a new room seems completely filled: it has keys with the prefix, and their number has not grown
    /// after a short pause.
    async fn seems_fully_populated(&self, state: &RoomState) -> bool {
        let count = || async { state.list(self.prefix).await.map_or(0, |snapshot| snapshot.entries.len()) };
        let before = count().await;
        sleep(2 * DEBOUNCE_DELAY).await;
        before > 0 && count().await <= before
    }

    /// Waits for changes, and returns the variables after them. Cancel safe.
    async fn wait_for_changed_variables(&mut self) -> Result<Variables> {
        loop {
            let report_at = self.report_at.or(self.retry_at);
            let settled = async {
                match report_at {
                    Some(time) => sleep_until(time).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                advanced = self.apply_next_change() => advanced?,
                () = settled => break,
            }
            self.report_at.get_or_insert_with(|| Instant::now() + DEBOUNCE_DELAY);
        }
        self.report_at = None;
        self.retry_at = None;
        self.variables()
    }

    fn variables(&self) -> Result<Variables> {
        let is_wanted = |entry: &&Entry| {
            self.only.is_empty()
                || self.only.iter().any(|name| entry.name.strip_prefix(self.prefix) == Some(name.as_str()))
        };
        self.entries.values().filter(is_wanted).map(|entry| self.entry_to_variable(entry)).collect()
    }

    fn entry_to_variable(&self, entry: &Entry) -> Result<(String, Vec<u8>)> {
        let key = &entry.name;
        let refuse = |why: String| {
            let remedy = "change or delete the key, or select other keys with --prefix or --only";
            Err(Failure::of_code(ErrorCode::Invalid, why).during(&self.step).remedy(remedy))
        };
        let name = key.strip_prefix(self.prefix).unwrap_or(key);
        if !is_variable_name(name) {
            return refuse(format!(
                "key {key:?} would become the variable {name:?}, expected letters, digits and `_`, with no digit first"
            ));
        }
        let value = entry.value().map_err(|unreadable| super::failure(unreadable.into()).during(&self.step))?;
        if value.contains(&0) {
            return refuse(format!("the value of key {key:?} has a NUL byte, which a variable cannot hold"));
        }
        Ok((name.into(), value.to_vec()))
    }
}
