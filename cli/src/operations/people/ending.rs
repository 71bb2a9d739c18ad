//! Runs the SDK's steps that follow the end of a key, a device or a right, asks their question, and reports their results.
//! The command itself has succeeded by then, so a failed step makes it partly done.

use std::sync::atomic::{AtomicBool, Ordering};

use unibus_client::{EndPlan, EndReport, Ending, Unibus, internal};
use unibus_proto::ended::KeyId;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceBundle, User, UserStatus};

use super::key_uses::{describe_certificate, describe_use};
use crate::base::exit::Result;
use crate::base::output::{count, hex};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::{During, bus};

/// Maximum number of lines of one list. `trust show` has all of them.
const LISTED_MAX: usize = 20;

/// The way in which the users and rooms that depend on an ended key are vouched for.
#[derive(Clone, Copy)]
pub enum Consent {
    /// Only a person who has seen them can agree.
    InPerson,
    /// The command itself says that they are genuine, so `--yes` agrees too.
    Assumable,
    /// The caller has just vouched for all users and rooms.
    Given,
}

/// The aftermath of one command that has ended something of a user.
pub struct Aftermath<'a> {
    cx: &'a Context,
    user: &'a Handle,
    ending: Ending,
    /// The text that confirms new certificates. The console asks once, so it is the one of the command itself.
    confirmation: String,
    /// The caller's bus, and further ones whose rooms are examined and repaired too.
    buses: Vec<Unibus>,
    consent: Consent,
}

impl<'a> Aftermath<'a> {
    /// Prepares the steps for the change `ending` of `user`.
    pub fn new(cx: &'a Context, user: &'a Handle, ending: Ending) -> Result<Self> {
        Ok(Self::on(bus(cx.client.clone())?, cx, user, ending))
    }

    /// Like [`new`](Self::new), for a `caller` whose bus has another root than the credentials.
    pub fn on(caller: Unibus, cx: &'a Context, user: &'a Handle, ending: Ending) -> Self {
        Self { cx, user, ending, confirmation: user.to_string(), buses: vec![caller], consent: Consent::InPerson }
    }

    /// Also examines and repairs the rooms of another identity, such as a service's keeper.
    pub fn also_as(mut self, other: Unibus) -> Self {
        self.buses.push(other);
        self
    }

    /// Sets the text that confirms new certificates, which is the user's name by default.
    pub fn confirmed_by(self, confirmation: &str) -> Self {
        Self { confirmation: confirmation.into(), ..self }
    }

    /// Sets how new certificates are agreed to, which is in person by default.
    pub fn with_consent(self, consent: Consent) -> Self {
        Self { consent, ..self }
    }

    /// Runs all steps: records revoked devices in rosters, names what the ended keys hold or have signed, and signs
    /// their ends.
    pub async fn run(&self) {
        Box::pin(self.run_steps(false)).await;
    }

    /// Only signs the ends that are due.
    pub async fn sign(&self) {
        Box::pin(self.run_steps(true)).await;
    }

    async fn run_steps(&self, only_signs: bool) {
        let user = self.user;
        let has_asked = AtomicBool::new(false);
        // The findings come first, because they help to answer the question.
        let vouch = |report: &EndReport| {
            has_asked.store(true, Ordering::Relaxed);
            self.show_findings(report);
            self.confirm(&report.plan)
        };
        let (caller, others) = (&self.buses[0], &self.buses[1..]);
        let steps = internal::Aftermath { caller, others, user, ending: &self.ending, vouch: &vouch };
        let mut report = EndReport::default();
        let result = if only_signs { steps.sign_ends(&mut report).await } else { steps.run(&mut report).await };

        if !has_asked.load(Ordering::Relaxed) {
            self.show_findings(&report);
        }
        let has_lost_access = !only_signs || !report.plan.ends.is_empty();
        if result.is_ok()
            && has_lost_access
            && let Err(error) = Box::pin(caller.keys().save_ends()).await
        {
            self.cx.warn_of_undone(WarningCode::NotSaved.with(error.message));
        }
        match result {
            Err(error) => self.warn_of_undone(&error.message),
            Ok(()) if report.plan.ends.is_empty() => {}
            Ok(()) => self.cx.hint(format!(
                "signed the end of the key, device or right that {user} has lost; `unibusctl service refresh` tells \
                 services"
            )),
        }
    }

    /// Warns that the steps are still to do, because the cluster cannot answer them now.
    pub fn postpone(&self) {
        self.warn_of_undone("a shard has not answered");
    }

    fn warn_of_undone(&self, why: &str) {
        let user = self.user;
        let next = format!(
            "an admin whom {user} has not certified, or the root with UNIBUS_CREDENTIALS_FILE=recovery.credentials, \
             runs: unibusctl trust init --user {user}"
        );
        self.cx.warn_of_undone(
            WarningCode::KeyNotEnded
                .with(format!("so far only the nodes enforce what {user} has lost: {why}\nleft to do: {next}")),
        );
    }

    fn show_findings(&self, report: &EndReport) {
        let user = self.user;
        if self.cx.global.verbose && !report.recorded.is_empty() {
            self.cx.hint(format!("recorded the revoked devices in {}", count(report.recorded.len() as u64, "room")));
        }
        for (room, error) in &report.left {
            let message = format!("{room} does not name the revoked devices: {}", error.message);
            self.cx.warn_of_undone(WarningCode::KeyNotEnded.with(message));
        }
        for (room, error) in &report.uses.failed {
            self.cx.warn(WarningCode::StepFailed.with(format!("{room} was not examined: {}", error.message)));
        }

        let lines = report.uses.uses.iter().map(|found| {
            let (what, remedy) = describe_use(user, found);
            let place = found.subject.as_ref().map(|subject| format!("in {subject}, ")).unwrap_or_default();
            format!("check: {place}{user} {what}; {remedy}")
        });
        let mut lines: Vec<String> = lines.collect();
        lines.dedup();
        lines.iter().take(LISTED_MAX).for_each(|line| self.cx.notify(line));
        if lines.len() > LISTED_MAX {
            self.cx.notify(format!("and {} more: unibusctl trust show --user {}", lines.len() - LISTED_MAX, self.user));
        }
    }

    /// Shows the users and rooms that would be certified again, and returns whether they were vouched for.
    fn confirm(&self, plan: &EndPlan) -> bool {
        let users = plan.certificates.iter().map(|it| format!("certify again: {}", describe_certificate(it)));
        let rooms =
            plan.rooms.iter().map(|room| format!("certify again: room {}, created by {}", room.subject, room.creator));
        // Each of them needs a look, and no other command lists them.
        users.chain(rooms).for_each(|line| self.cx.notify(line));

        let consequence = format!(
            "the users and rooms above depend on what {} has lost, and will be certified in your name. If a thief has \
             added one, decline, and first revoke or remove it",
            self.user
        );
        match self.consent {
            Consent::InPerson => self.cx.is_vouched_for(&consequence, &self.confirmation),
            Consent::Assumable => self.cx.confirm_loss(&consequence, &self.confirmation).is_ok(),
            Consent::Given => true,
        }
    }
}

/// Warns of each key and device of `users` that works again after a restore, although the caller's device knows its end.
/// The nodes have lost that end, so they cannot list it.
pub async fn warn_of_revived_keys(cx: &Context, bus: &Unibus, users: &[User]) -> Result<()> {
    const STEP: &str = "look for keys that a restore has brought back";
    let ended = bus.keys().ended_keys().await.during(STEP)?;
    if ended.is_empty() || !bus.client().has_restore_notice().await.during(STEP)? {
        return Ok(());
    }
    let warn = |what: String, remedy: String| {
        let message = format!("a restore has brought back {what}, which had ended\nleft to do: {remedy}");
        cx.warn_of_undone(WarningCode::KeyNotEnded.with(message));
    };

    for about in users.iter().filter(|user| user.status() == UserStatus::Active) {
        let Ok(user) = about.handle.parse::<Handle>() else { continue };
        let key = sha256(&about.user_key);
        if let Some(end) = ended.get(KeyId::of(&key)).filter(|end| end.ends_access()) {
            let remedy = match end.is_permanent() {
                true => format!("unibusctl user rekey {user} --key {user}.pub"),
                false => {
                    format!("unibusctl user revoke {user}, or to keep the access: unibusctl user reinstate {user}")
                }
            };
            warn(format!("the key of {user}"), remedy);
            continue;
        }
        for signed in bus.client().device_list(&user).await.during(STEP)?.bundles {
            let device = signed.decode_unverified::<DeviceBundle>().unwrap_or_default().device_id;
            if ended.has_ended(KeyId::of_device(&key, &device)) {
                let id = hex(&device);
                let remedy = format!(
                    "{user} runs `unibusctl device revoke {id}`; for a service: unibusctl service rotate {user} --leaked"
                );
                warn(format!("the device {id} of {user}"), remedy);
            }
        }
    }
    Ok(())
}
