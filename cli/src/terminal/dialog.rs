//! Connects a running operation to the terminal: its messages go to standard error, and its questions become prompts.

use std::io::{self, BufRead, IsTerminal};
use std::sync::Arc;

use crate::base::again::CommandLine;
use crate::base::exit::{Failure, Result};
use crate::base::output::Output;
use crate::base::warning::Warning;
use crate::operations::{Context, Dialog};
use crate::session::{Global, Session};

struct TerminalDialog {
    global: Global,
    out: Output,
}

/// Opens a session, and returns the context through which operations print messages and ask for confirmation on the
/// terminal. Nothing is sent to the cluster yet.
pub fn context(global: &Global, out: Output) -> Result<Context> {
    let terminal = TerminalDialog { global: global.clone(), out };
    Ok(Context::new(Session::open(global, out)?, global.clone(), Arc::new(terminal)))
}

impl Dialog for TerminalDialog {
    fn notify(&self, text: &str) {
        self.out.notify(text);
    }

    fn warn(&self, warning: Warning) {
        self.out.warn(warning);
    }

    fn warn_of_undone(&self, warning: Warning) {
        self.out.warn_of_undone(warning);
    }

    fn confirm(&self, consequence: &str, name: &str, is_loss: bool) -> Result<()> {
        let ask = if is_loss { confirm_loss } else { confirm };
        ask(&self.global, self.out, consequence, name)
    }

    fn again(&self) -> CommandLine {
        CommandLine::of_process()
    }
}

/// Asks the user to type `name` to confirm a destructive action. Succeeds without asking if `--yes` is given or there
/// is no terminal.
fn confirm(global: &Global, out: Output, consequence: &str, name: &str) -> Result<()> {
    if global.yes || !out.err_tty || !io::stdin().is_terminal() {
        return Ok(());
    }
    out.notify(format!("{consequence}\ntype {name:?} to continue:"));
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() == name {
        return Ok(());
    }
    Err(Failure::local(format!(
        "not confirmed: you typed {:?}, but the command continues only if you type {name:?}; nothing was changed",
        answer.trim()
    ))
    .remedy("add --yes to confirm without a prompt"))
}

/// Asks the user to type `name` to confirm an action that cannot be undone. Unlike [`confirm`], it fails if there is no
/// terminal to ask on, unless `--yes` is given.
pub fn confirm_loss(global: &Global, out: Output, consequence: &str, name: &str) -> Result<()> {
    let can_ask = out.err_tty && io::stdin().is_terminal();
    if !can_ask && !global.yes {
        return Err(Failure::usage(format!(
            "{consequence}: this needs confirmation, but there is no terminal to ask on; add --yes"
        )));
    }
    confirm(global, out, consequence, name)
}
