//! The steps that follow the end of a key, a device or a right, whichever command has caused it. They repair what the
//! caller may, and name the rest. The command itself has succeeded by then, so a failed step makes it partly done.

use unibus_client::{EndPlan, Ending, KeyUse, Unibus, Use};
use unibus_proto::ended::KeyId;
use unibus_proto::id::Handle;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{DeviceBundle, KeyEnd, KeyEndExtent, User, UserStatus};

use super::key_uses::{describe_certificate, describe_use};
use crate::base::exit::{Failure, Result};
use crate::base::output::{count, hex};
use crate::base::warning::WarningCode;
use crate::operations::Context;
use crate::session::{During, bus};

/// Maximum number of lines of one list. `trust show` has all of them.
const LISTED_MAX: usize = 20;

/// The aftermath of one command that has ended something of a user.
pub struct Aftermath<'a> {
    cx: &'a Context,
    user: &'a Handle,
    ending: Ending,
    /// The text that confirms new certificates. The console asks once, so it is the one of the command itself.
    confirmation: String,
    /// The caller's bus, and further ones whose rooms are examined and repaired too.
    buses: Vec<Unibus>,
    /// True if the command itself says that what the ended keys have signed is genuine, so that `--yes` may confirm it.
    is_genuine: bool,
}

impl<'a> Aftermath<'a> {
    /// Prepares the steps for the change `ending` of `user`.
    pub fn new(cx: &'a Context, user: &'a Handle, ending: Ending) -> Result<Self> {
        Ok(Self::on(bus(cx.client.clone())?, cx, user, ending))
    }

    /// Like [`new`](Self::new), for a `caller` whose bus has another root than the credentials.
    pub fn on(caller: Unibus, cx: &'a Context, user: &'a Handle, ending: Ending) -> Self {
        Self { cx, user, ending, confirmation: user.to_string(), buses: vec![caller], is_genuine: false }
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

    /// Lets `--yes` confirm new certificates if `is_genuine`. By default, only a person who has seen them can.
    pub fn genuine_if(self, is_genuine: bool) -> Self {
        Self { is_genuine, ..self }
    }

    /// Runs all steps: records revoked devices in rosters, names what the ended keys hold or have signed, and signs
    /// their ends.
    pub async fn run(&self) {
        let all = async {
            Box::pin(self.end_devices_in_rooms()).await?;
            Box::pin(self.name_uses()).await?;
            Box::pin(self.sign_ends()).await
        };
        self.warn_unless_done(all.await);
    }

    /// Only signs the ends that are due.
    pub async fn sign(&self) {
        self.warn_unless_done(Box::pin(self.sign_ends()).await);
    }

    /// Warns that the steps are still to do, because the cluster cannot answer them now.
    pub fn postpone(&self) {
        if self.buses[0].client().root().is_some() {
            self.warn_unless_done(Err(Failure::local("a shard has not answered")));
        }
    }

    fn warn_unless_done(&self, result: Result<()>) {
        let Err(failure) = result else { return };
        let user = self.user;
        let next = match self.buses[0].client().root() {
            Some(_) => format!(
                "an admin whom {user} has not certified, or the root with UNIBUS_CREDENTIALS_FILE=recovery.credentials, \
                 runs: unibusctl trust init --user {user}"
            ),
            None => format!("unibusctl trust show --user {user}"),
        };
        self.cx.warn_of_undone(WarningCode::KeyNotEnded.with(format!(
            "so far only the nodes enforce what {user} has lost: {}\nleft to do: {next}",
            failure.message
        )));
    }

    async fn end_devices_in_rooms(&self) -> Result<()> {
        for bus in &self.buses {
            let done = bus.end_devices_in_rooms(self.user, &self.ending).await.during("record the revoked devices")?;
            if self.cx.global.verbose && !done.rooms.is_empty() {
                self.cx.hint(format!("recorded the revoked devices in {}", count(done.rooms.len() as u64, "room")));
            }
            for (room, error) in done.left {
                let message = format!("{room} does not name the revoked devices: {}", error.message);
                self.cx.warn_of_undone(WarningCode::KeyNotEnded.with(message));
            }
        }
        Ok(())
    }

    async fn name_uses(&self) -> Result<()> {
        let user = self.user;
        let mut uses: Vec<KeyUse> = Vec::new();
        for bus in &self.buses {
            let found = bus.key_uses(user, &self.ending).await.during(format!("list what {user} has signed"))?;
            let is_new = |it: &KeyUse| self.concerns(it) && !uses.contains(it);
            uses.extend(found.uses.into_iter().filter(is_new).collect::<Vec<_>>());
            for (room, error) in found.failed {
                self.cx.warn(WarningCode::StepFailed.with(format!("{room} was not examined: {}", error.message)));
            }
        }

        let lines = uses.iter().map(|found| {
            let (what, remedy) = describe_use(user, found);
            let place = found.subject.as_ref().map(|subject| format!("in {subject}, ")).unwrap_or_default();
            format!("check: {place}{user} {what}; {remedy}")
        });
        let mut lines: Vec<String> = lines.collect();
        lines.dedup();
        self.list(lines);
        Ok(())
    }

    /// Returns whether a use belongs to the keys that this command has ended.
    fn concerns(&self, found: &KeyUse) -> bool {
        match &self.ending {
            Ending::Devices(devices) => {
                found.what == Use::KeyBackup || found.device.is_some_and(|device| devices.contains(&device))
            }
            _ => found.has_ended,
        }
    }

    fn list(&self, lines: Vec<String>) {
        lines.iter().take(LISTED_MAX).for_each(|line| self.cx.notify(line));
        if lines.len() > LISTED_MAX {
            self.cx.notify(format!("and {} more: unibusctl trust show --user {}", lines.len() - LISTED_MAX, self.user));
        }
    }

    async fn sign_ends(&self) -> Result<()> {
        let user = self.user;
        let caller = &self.buses[0];
        let plan = caller.plan_key_ends(user, &self.ending).await?;
        if plan.ends.is_empty() {
            return Ok(());
        }
        // The rooms of a user who only loses a right need no review. Users do, because one of them may be a thief's.
        let loses_only_rights = |end: &KeyEnd| end.extent() == KeyEndExtent::Certificates && end.kept.is_some();
        if !plan.certificates.is_empty() || !plan.rooms.is_empty() && !plan.ends.iter().all(loses_only_rights) {
            self.confirm(&plan)?;
        }
        caller.end_keys(&plan).await.during(format!("end the keys of {user}"))?;
        self.cx
            .hint(format!("signed the end of the key, device or right that {user} has lost; `unibusctl service refresh` tells services"));
        Ok(())
    }

    /// Shows the users and rooms that would be certified again, and asks.
    fn confirm(&self, plan: &EndPlan) -> Result<()> {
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
        let is_confirmed = match self.is_genuine {
            true => self.cx.confirm_loss(&consequence, &self.confirmation).is_ok(),
            false => self.cx.is_vouched_for(&consequence, &self.confirmation),
        };
        let declined =
            "nobody has vouched for the users and rooms above; revoke or remove those that a thief has added";
        if is_confirmed { Ok(()) } else { Err(Failure::local(declined)) }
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
