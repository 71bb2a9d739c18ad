//! The steps that follow the end of a key or a device: rosters learn of revoked devices, and the caller learns what the
//! key has left behind.

use unibus_host::files::PublicCard;
use unibus_macros::compiled_once;
use unibus_proto::id::Handle;
use unibus_proto::subject::Subject;

use super::parse_user;
use crate::{Ending, Error, KeyUse, KeyUses, Unibus, Use};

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
}

/// The steps that follow one change of a user. They can be repeated until they succeed.
pub struct Aftermath<'a> {
    /// The bus that has made the change.
    pub caller: &'a Unibus,
    /// Further identities whose rooms are examined and repaired too, such as a service's keeper.
    pub others: &'a [Unibus],
    /// The user who has lost something.
    pub user: &'a Handle,
    /// The change that was made.
    pub ending: &'a Ending,
}

#[compiled_once]
impl Aftermath<'_> {
    /// Records revoked devices in rosters, and lists what the ended keys hold or have signed. After an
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
        Ok(())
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
    /// Ends a user's access, so that nodes refuse the user, and devices give the user no keys whatever a node reports.
    /// Needs the cluster's admin role.
    ///
    /// The users whom that user has added, and the rooms that it has created, stay valid. After a theft, look for the
    /// thief's additions among the report's `uses`.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus) -> Result<(), Box<dyn std::error::Error>> {
    /// let report = bus.revoke_user("bob").await?;
    /// println!("check: {:?}", report.uses);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke_user(&self, user: &str) -> Result<EndReport, Error> {
        let user = parse_user(user)?;
        let missing = self.client.revoke_user(&user).await?.missing;
        self.complete_change(&user, &Ending::Access, missing).await
    }

    /// Replaces a user's lost or stolen key with the key in `card`, and ends the earlier key for good. The report is that
    /// of [`revoke_user`](Self::revoke_user). Each room must then take the user in again.
    ///
    /// Cancel safe: repeating a cancelled or failed call completes it.
    ///
    /// ```no_run
    /// # async fn tour(bus: unibus_client::Unibus, card: unibus_client::proto::files::PublicCard)
    /// # -> Result<(), Box<dyn std::error::Error>> {
    /// let report = bus.rekey_user(&card).await?;
    /// println!("check: {:?}", report.uses);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn rekey_user(&self, card: &PublicCard) -> Result<EndReport, Error> {
        let missing = Box::pin(self.client.rekey_user(card)).await?.missing;
        self.complete_change(&card.handle, &Ending::Reported, missing).await
    }

    async fn complete_change(&self, user: &Handle, ending: &Ending, missing: Vec<String>) -> Result<EndReport, Error> {
        Box::pin(self.keys.verifier().save_ends()).await?;
        let mut report = EndReport { missing, ..EndReport::default() };
        let aftermath = Aftermath { caller: self, others: &[], user, ending };
        Box::pin(aftermath.run(&mut report)).await.map_err(|error| {
            during(format!("the key of {user} has ended, but a later step has failed"))(error).after_partial_effect()
        })?;
        Ok(report)
    }
}
