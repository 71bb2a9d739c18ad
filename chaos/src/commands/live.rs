//! The subcommands that run real processes: a runtime, signals, exit codes.
#![allow(clippy::disallowed_methods, reason = "outside the simulation: real processes, real time")]

use std::process::ExitCode;
use std::time::Instant;

use tokio::signal::unix::{SignalKind, signal};

use crate::output::ledger;
use crate::output::ledger::Amount;
use crate::real::args::{Power, Soak};
use crate::real::scenarios::Real;
use crate::real::scenarios::{abuse, away, canary, clocks, fence, full, older, reads, rot, short_lived};
use crate::real::{doctor, power, soak, tree};

/// Exit code when the harness failed. It says nothing about the product.
pub const HARNESS_ERROR: u8 = 3;
/// Exit code when the run proves nothing.
pub const UNKNOWN: u8 = 2;

/// Runs the subcommand `doctor`.
pub fn doctor() -> ExitCode {
    doctor::enter_private_mounts();
    let mut missing = false;
    for mechanism in doctor::mechanisms() {
        match &mechanism.tried {
            Ok(()) => println!("ok       {}", mechanism.what),
            Err(why) => println!("SKIPPED  {}: {why}", mechanism.what),
        }
        missing |= mechanism.needed && mechanism.tried.is_err();
    }
    ExitCode::from(if missing { UNKNOWN } else { 0 })
}

/// Runs the subcommand `power`.
pub fn power(args: &Power) -> ExitCode {
    on_the_floor(async {
        let began = Instant::now();
        let report = power::run(&args.config()).await?;
        if let Some(file) = &args.ledger {
            let what = format!("power, {} rounds, {} acknowledged", report.rounds, report.acked);
            ledger::note(file, &what, Amount::Seconds(began.elapsed().as_secs()), report.exit_code())?;
        }
        if args.json {
            println!("{}", report.to_json());
        } else {
            println!("{}", report.to_text());
        }
        Ok(report.exit_code())
    })
}

/// Runs the subcommand `soak`.
pub fn soak(args: &Soak) -> ExitCode {
    on_the_floor(async {
        let began = Instant::now();
        let report = soak::run(&args.config()).await?;
        if let Some(file) = &args.ledger {
            let what = format!("soak, {} acknowledged", report.acked);
            ledger::note(file, &what, Amount::Seconds(began.elapsed().as_secs()), report.exit_code())?;
        }
        println!("{}", if args.json { report.to_json().to_string() } else { report.to_text() });
        Ok(report.exit_code())
    })
}

/// Runs the subcommand `real`.
pub fn real(scenario: &Real) -> ExitCode {
    on_the_floor(async {
        let (result, code) = match scenario {
            Real::Abuse(args) => {
                let report = abuse::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Away(args) => {
                let report = away::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Canary(args) => {
                let report = canary::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::ShortLived(args) => {
                let report = short_lived::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Clocks(args) => {
                let report = clocks::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::DiskFull(args) => {
                let report = full::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Fence(args) => {
                let report = fence::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Older(args) => {
                let report = older::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Reads(args) => {
                let report = reads::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Rot(args) => {
                let report = rot::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
            Real::Tree(args) => {
                let report = tree::run(&args.config()).await?;
                (report.to_json(), report.exit_code())
            }
        };
        println!("{result}");
        Ok(code)
    })
}

/// Runs `work` if loop file systems are available, until it or the user ends it. Everything that it holds is dropped in
/// either case: processes, mounts and files.
pub fn on_the_floor(work: impl Future<Output = Result<u8, String>>) -> ExitCode {
    doctor::enter_private_mounts();
    if let Err(why) = doctor::loop_disks() {
        println!("SKIPPED: {why}");
        return ExitCode::from(UNKNOWN);
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("start the runtime: {error}");
            return ExitCode::from(HARNESS_ERROR);
        }
    };
    let ended = runtime.block_on(async {
        tokio::select! {
            biased;
            signal = stopped() => Err(signal),
            ended = work => ended,
        }
    });
    ended.map_or_else(
        |why| {
            eprintln!("{why}");
            ExitCode::from(HARNESS_ERROR)
        },
        ExitCode::from,
    )
}

async fn stopped() -> String {
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return "no signal handler can be installed".into();
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => "interrupted".into(),
        _ = terminate.recv() => "terminated".into(),
    }
}
