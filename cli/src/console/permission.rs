//! Looks up the permissions that the user lacks, so that pages offer no such action. The nodes still check each one.

use unibus_proto::subject::Subject;
use unibus_proto::v1::{Right, Room, RoomRole, UserRole};

use super::page::{Page, Permission};
use crate::base::exit::Result;
use crate::session::During;

impl Page {
    /// Returns false if the user is known to lack `permission`.
    pub fn may(&self, permission: Permission) -> bool {
        !self.denied.contains(&permission)
    }

    /// Returns whether the user is `owner`, or may manage the page's room and with it the objects of other users.
    pub fn may_manage_object_of(&self, owner: &str) -> bool {
        owner == self.client().identity().handle.as_str() || self.may(Permission::Manage)
    }

    /// Like [`look_up_cluster_role`](Self::look_up_cluster_role), but takes the monitor's last answer, so that the page
    /// works without a quorum.
    pub fn recall_cluster_role(&mut self) {
        if self.console.monitor.lacks_admin_role() {
            self.denied.push(Permission::ClusterAdmin);
        }
    }

    /// Looks up whether the user has [`Permission::ClusterAdmin`].
    pub async fn look_up_cluster_role(&mut self) -> Result<()> {
        let handle = &self.client().identity().handle;
        let user = self.client().user(handle).await.during(format!("user {handle}"))?;
        if user.role() != UserRole::Admin {
            self.denied.push(Permission::ClusterAdmin);
        }
        Ok(())
    }

    /// Looks up the user's permissions in the room that the page shows.
    pub(super) async fn look_up_room_rights(&mut self, subject: &Subject, room: &Room) -> Result<()> {
        if room.own_role() == RoomRole::Admin {
            return Ok(());
        }
        for (permission, right) in [(Permission::Publish, Right::Publish), (Permission::Manage, Right::Manage)] {
            let answer = self.client().check_access(None, right, subject).await;
            if !answer.during(format!("check your rights in room {subject}"))?.allowed {
                self.denied.push(permission);
            }
        }
        self.look_up_cluster_role().await?;
        if !self.may(Permission::Manage) && !self.may(Permission::ClusterAdmin) {
            self.denied.push(Permission::Delete);
        }
        Ok(())
    }
}
