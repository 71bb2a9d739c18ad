//! The order of the steps that end a key, a device or a right, once the nodes have accepted the change. Until the steps
//! are done, only the nodes enforce it, and a faulty node could go on showing the key to other devices.

use unibus_host::files::PublicCard;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

use super::parse_user;
use crate::{EndPlan, Ending, Error, ErrorCode, KeyUse, KeyUses, Unibus, Use};

/// What the end of a user's key has found and done.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use = "some rooms may be left, and the uses of the key need a look"]
pub struct EndReport {
    /// The nodes, shards and rooms that have not applied the change yet.
    pub missing: Vec<String>,
    /// The rooms whose rosters now name the user's revoked devices.
    pub recorded: Vec<Subject>,
    /// The rooms whose rosters could not be changed, each with the reason.
    pub left: Vec<(Subject, Error)>,
    /// What the ended keys hold or have signed, as far as the caller may see it. It stays in effect.
    pub uses: KeyUses,
    /// The ends, and the users and rooms that are certified again so that they outlive the keys. It is empty in a
    /// cluster without a root of trust.
    pub plan: EndPlan,
}

/// The steps that follow one change of a user. Any certified admin can run them again until they succeed.
pub struct Aftermath<'a> {
    /// The bus that signs the ends.
    pub caller: &'a Unibus,
    /// Further identities whose rooms are examined and repaired too, such as a service's keeper.
    pub others: &'a [Unibus],
    /// The user who has lost something.
    pub user: &'a Handle,
    /// The change that was made.
    pub ending: &'a Ending,
    /// Decides whether the users and rooms in the report's plan are genuine.
    pub vouch: &'a (dyn Fn(&EndReport) -> bool + Sync),
}

#[compiled_once]
impl Aftermath<'_> {
    /// Records revoked devices in rosters, lists what the ended keys hold or have signed, and signs their ends. After an
    /// error, `report` has the results of the steps before it.
    pub async fn run(&self, report: &mut EndReport) -> Result<(), Error> {
        let Self { user, ending, .. } = *self;
        let buses: Vec<&Unibus> = std::iter::once(self.caller).chain(self.others).collect();
        for bus in &buses {
            let done = Box::pin(bus.end_devices_in_rooms(user, ending)).await;
            let done = done.map_err(during("record the revoked devices".into()))?;
            report.recorded.extend(done.rooms);
            report.left.extend(done.left);
        }

        for bus in &buses {
            let found = Box::pin(bus.key_uses(user, ending)).await;
            let mut found = found.map_err(during(format!("list what {user} has signed")))?;
            found.uses.retain(|it| is_of_ended_key(it, ending) && !report.uses.uses.contains(it));
            report.uses.uses.extend(found.uses);
            report.uses.failed.extend(found.failed);
        }
        self.sign_ends(report).await
    }

    /// Runs only the last step, which is all that a lost right needs.
    pub async fn sign_ends(&self, report: &mut EndReport) -> Result<(), Error> {
        let user = self.user;
        report.plan = Box::pin(self.caller.plan_key_ends(user, self.ending)).await?;
        // The cluster has no root, or an earlier run has signed everything.
        if report.plan.ends.is_empty() {
            return Ok(());
        }
        if report.plan.needs_review() && !(self.vouch)(report) {
            let message = format!(
                "nobody has vouched for the users and rooms that depend on {user}; revoke or remove those that a thief \
                 has added"
            );
            return Err(Error::new(ErrorCode::Invalid, message));
        }
        Box::pin(self.caller.end_keys(&report.plan)).await.map_err(during(format!("end the keys of {user}")))
    }
}

fn is_of_ended_key(found: &KeyUse, ending: &Ending) -> bool {
    match ending {
        Ending::Devices(devices) => {
            found.what == Use::KeyBackup || found.device.is_some_and(|device| devices.contains(&device))
        }
        Ending::Access | Ending::Reported => found.has_ended,
    }
}

/// Returns a function that names `step` at the start of an error's message.
fn during(step: String) -> impl FnOnce(Error) -> Error {
    move |error| Error { message: format!("{step}: {}", error.message), ..error }
}

impl Unibus {
    /// Ends a user's access, and signs that end, so that devices give the user no keys whatever a node reports. Needs
    /// the cluster's admin role.
    ///
    /// The users and rooms that the user has certified or created are certified again in the caller's name. A thief may
    /// have added some, so `vouch` first gets them in the report's plan. If it returns false, the call fails, and the
    /// user stays revoked on the nodes.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let report = bus.revoke_user("bob", |report| report.plan.certificates.is_empty()).await?;
    /// println!("check: {:?}", report.uses);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke_user(
        &self,
        user: &str,
        vouch: impl Fn(&EndReport) -> bool + Send + Sync,
    ) -> Result<EndReport, Error> {
        let user = parse_user(user)?;
        let missing = self.client.revoke_user(&user).await?.missing;
        self.complete_change(&user, &Ending::Access, missing, &vouch).await
    }

    /// Replaces a user's lost or stolen key with the key in `card`, and signs the end of the earlier key. `vouch` has the
    /// same task as for [`revoke_user`](Self::revoke_user). Each room must then take the user in again.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, card: unibus_client::proto::files::PublicCard)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let report = bus.rekey_user(&card, |report| report.plan.certificates.is_empty()).await?;
    /// println!("check: {:?}", report.uses);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn rekey_user(
        &self,
        card: &PublicCard,
        vouch: impl Fn(&EndReport) -> bool + Send + Sync,
    ) -> Result<EndReport, Error> {
        let missing = match Box::pin(self.client.rekey_user(card)).await {
            Ok(replaced) => replaced.missing,
            // An earlier call has replaced the key, and may have left the other steps.
            Err(error) if error.code == ErrorCode::AlreadyExists => {
                let user = self.client.user(&card.handle).await?;
                if user.user_key != card.user_key[..] {
                    return Err(error);
                }
                self.client.confirm_rekey(user).await?.missing
            }
            Err(error) => return Err(error),
        };
        self.complete_change(&card.handle, &Ending::Reported, missing, &vouch).await
    }

    async fn complete_change(
        &self,
        user: &Handle,
        ending: &Ending,
        missing: Vec<String>,
        vouch: &(dyn Fn(&EndReport) -> bool + Sync),
    ) -> Result<EndReport, Error> {
        let mut report = EndReport { missing, ..EndReport::default() };
        let aftermath = Aftermath { caller: self, others: &[], user, ending, vouch };
        Box::pin(aftermath.run(&mut report)).await.map_err(|error| {
            during(format!("so far only the nodes enforce what {user} has lost"))(error).after_partial_effect()
        })?;
        Box::pin(self.keys.verifier().save_ends()).await?;
        Ok(report)
    }
}
