//! `mcp`.

use crate::args::{Global, McpArgs};
use crate::exit::Result;
use crate::mcp;
use crate::output::Output;

/// Runs `mcp`.
pub async fn run(args: &McpArgs, global: &Global, out: Output) -> Result<()> {
    mcp::serve(args, global, out).await
}
