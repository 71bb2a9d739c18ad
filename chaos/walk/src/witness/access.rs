//! A device seals only those changes of access that its user has asked for.

use unibus_proto::v1::access_change::Change;
use unibus_proto::v1::{AccessEntry, AccessGrant, AccessRecord, AccessUser, Right, RosterEvent};

use super::{Sender, Wish, Witness, decode, hash};
use crate::route::RECOVERY;
use crate::verdict::{Checked, ensure};

impl Witness {
    /// Records entries that outsiders may have sealed, so that a device which hands them in is not taken for their author.
    pub fn note_records(&mut self, records: &[AccessRecord]) {
        self.entries.extend(records.iter().map(|record| hash(&record.entry)));
    }

    pub(super) fn judge_record(&mut self, sender: Sender, record: &AccessRecord) -> Checked {
        let entry: AccessEntry = decode(&record.entry);
        // The admin's program also seals as the root, which it has just created.
        let is_creating_root = self.wishes_of(sender).any(|wish| *wish == Wish::Promote(RECOVERY));
        let is_own = entry.signer == sender.user || (entry.signer == RECOVERY && is_creating_root);
        // Any device hands in the entries that the nodes lack.
        if !self.entries.insert(hash(&record.entry)) || !is_own {
            return Ok(());
        }

        for change in entry.changes.into_iter().filter_map(|change| change.change) {
            ensure!(Asked, self.is_asked(sender, &change), "has sealed {change:?} for {:?}", self.wishes);
            self.note_rights(change);
        }
        Ok(())
    }

    fn is_asked(&self, sender: Sender, change: &Change) -> bool {
        let mut wishes = self.wishes_of(sender);
        match change {
            Change::User(user) => wishes.any(|wish| self.asks_for_user(wish, user)),
            Change::Grant(grant) => wishes.any(|wish| asks_for_grant(wish, grant)),
            Change::Device(ended) => ended.user == sender.user && wishes.any(|wish| *wish == Wish::EndDevices),
            Change::Invite(invite) => invite.key_fingerprint == self.invitation,
            Change::Withdraw(withdrawn) => {
                wishes.any(|wish| matches!(wish, Wish::Invite(_, user) if *user == withdrawn.user))
            }
            Change::Accept(accept) => hash(&accept.user_key) == self.newest_key(sender.user),
            Change::Room(room) => {
                let creation = self.documents.get(&room.creation_hash).map(decode::<RosterEvent>);
                let wish = Wish::CertifyRoom(room.subject.clone());
                creation.is_some_and(|creation| creation.subject == room.subject) && wishes.any(|it| *it == wish)
            }
            Change::Root(root) => root.user == RECOVERY,
            Change::Ended(_) => false,
        }
    }

    /// A node can hide that a right has ended, but can invent neither a right nor a key that gets access.
    fn asks_for_user(&self, wish: &Wish, user: &AccessUser) -> bool {
        let key = hash(&user.user_key);
        let has_no_new_right = !user.is_admin || self.admins.contains(&user.name);
        let is_true_key = self.is_key_of(&user.name, &key);
        match wish {
            Wish::Certify(named) => *named == user.name && is_true_key && has_no_new_right,
            Wish::Promote(named) => *named == user.name && is_true_key,
            Wish::Rekey(named) => *named == user.name && key == self.newest_key(named) && has_no_new_right,
            Wish::EndKeys(named) => *named == user.name && (user.is_revoked || is_true_key) && has_no_new_right,
            _ => false,
        }
    }

    fn note_rights(&mut self, change: Change) {
        match change {
            Change::User(user) if user.is_admin => drop(self.admins.insert(user.name)),
            Change::Grant(AccessGrant { principal, grant: Some(grant), is_removal: false, .. })
                if grant.rights().any(|right| right == Right::Create) =>
            {
                self.creators.insert((principal, grant.filter));
            }
            Change::Room(room) => {
                let creation: RosterEvent = decode(&self.documents[&room.creation_hash]);
                self.rooms.get_mut(&creation.room_id).expect("a judged creation").is_certified = true;
            }
            _ => {}
        }
    }
}

fn asks_for_grant(wish: &Wish, change: &AccessGrant) -> bool {
    let grant = change.grant.clone().unwrap_or_default();
    let rights: Vec<_> = grant.rights().collect();
    match wish {
        Wish::Grant(user, right) => *user == change.principal && rights == [*right],
        Wish::Entitle(user, filter) => {
            *user == change.principal && *filter == grant.filter && rights == [Right::Create] && !change.is_removal
        }
        _ => false,
    }
}
