//! Applies several commands from one log entry. They run in order at the same log time, and each gets its own reply, as
//! if it had its own entry. A rejected command changes nothing and does not stop the others.

use unibus_proto::fields::{invalid, require_at_most};
use unibus_proto::limits::COMMANDS_PER_ENTRY_MAX;
use unibus_proto::log::proposal::Command;
use unibus_proto::log::{CommandBatch, CommandBatchReply, Reply};
use unibus_proto::v1::Reject;

use crate::apply::dispatch_command;
use crate::step::{CommandReply, Step};

pub(crate) fn apply_command_batch(step: &mut Step<'_>, batch: CommandBatch) -> Result<CommandReply, Reject> {
    require_at_most(batch.commands.len(), COMMANDS_PER_ENTRY_MAX, "commands of an entry")?;
    let mut replies = Vec::with_capacity(batch.commands.len());
    for proposal in batch.commands {
        let answer = match proposal.command {
            Some(Command::CommandBatch(_)) => Err(invalid("a batch of commands within another one")),
            command => dispatch_command(step, command),
        };
        let reply = Some(answer.unwrap_or_else(CommandReply::Rejected));
        replies.push(Reply { at_ms: step.now(), reply });
    }
    Ok(CommandReply::CommandBatch(CommandBatchReply { replies }))
}
