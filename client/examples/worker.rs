//! Works on the jobs of a consumer until Ctrl-C: `cargo run -p unibus-client --example worker`.
//!
//! It needs the profile `dev`, and the room `builds.web`.

use std::time::Duration;

use unibus_client::{Error, Job, JobError, Unibus};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let bus = Unibus::connect("dev").await?;
    bus.worker("builds.web", "builders")
        .parallel(8)
        .job_timeout(Duration::from_secs(600))
        .shutdown_on(async { drop(tokio::signal::ctrl_c().await) })
        .run(build)
        .await?;
    Ok(())
}

async fn build(job: Job) -> Result<(), JobError> {
    let order = std::str::from_utf8(&job.message.body)?;
    let branch = order.strip_prefix("build ").ok_or(JobError::dead_letter("not a build order"))?;
    println!("building {branch}");
    Ok(())
}
