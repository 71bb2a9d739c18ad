//! Uploads that break off, and uploads between whose parts other messages are stored.

use std::time::Duration;

use futures::TryStreamExt;
use unibus_client::{PurgeBefore, Start};
use unibus_proto::limits::{FILE_PART_BYTES, UPLOAD_IDLE_MAX};
use unibus_sim_node::sim::runtime::Handle;

use super::jobs::DELETION_LAG;
use super::rooms::settings;
use crate::route::{Keeping, Protection, User};
use crate::site::sleep;
use crate::verdict::{Checked, ensure};
use crate::world::World;

impl World {
    /// Breaks off an upload into a room that can keep only one file. The earlier file must stay, and the new parts must
    /// go. A silent upload is one whose program has crashed.
    pub async fn broken_upload(&mut self, user: User, is_silent: bool) -> Checked<bool> {
        if !self.is_active(user) {
            return Ok(false);
        }
        self.site.await_calm().await?;
        let bus = self.bus(user);
        let subject = self.own_room(user, settings(Protection::Encrypted, Keeping::Entries(2)).private(true)).await?;
        let room = subject.as_str();
        let good = Box::pin(bus.put_file(room, "good", &b"good"[..])).await?;
        let size = bus.room(room).await?.size_bytes;

        let publisher = Box::pin(bus.publisher(room)).await?;
        let uploader = Handle::current().open_domain("uploader");
        let upload = {
            let bus = bus.clone();
            async move {
                let mut writer = Box::pin(bus.begin_file(&publisher, "broken")).await?;
                writer.expect_size(2 * FILE_PART_BYTES as u64)?;
                Box::pin(writer.write(&vec![0; FILE_PART_BYTES + 1])).await?;
                sleep(if is_silent { UPLOAD_IDLE_MAX } else { 2 * DELETION_LAG }).await;
                Ok::<_, unibus_client::Error>(())
            }
        };
        drop(Handle::current().spawn_in(uploader, async move { drop(Box::pin(upload).await) }));
        sleep(DELETION_LAG).await;
        let during = bus.room(room).await?.size_bytes;
        ensure!(Counts, during > FILE_PART_BYTES as u64, "an upload in progress takes only {during} bytes");
        if is_silent {
            Handle::current().kill(uploader);
        }
        // A message fills the room, so that the part would push out the first file if it counted.
        Box::pin(bus.publisher(room).await?.send("beside")).await?;
        sleep(DELETION_LAG + if is_silent { UPLOAD_IDLE_MAX } else { DELETION_LAG }).await;

        let download = async { bus.get_file(room, good.sequence.0).await?.into_stream().try_collect::<Vec<_>>().await };
        let content = Box::pin(download).await.map(|pieces| pieces.concat());
        ensure!(Kept, content.as_deref() == Ok(b"good"), "after a broken upload, the earlier file gives {content:?}");
        let after = bus.room(room).await?.size_bytes;
        ensure!(Counts, after < size + 2_000, "a broken upload has left {after} bytes, after {size} before it");
        self.remove_own_room(user, &subject).await?;
        Ok(true)
    }

    /// Purges a room up to a message that was stored between the two parts of a file. The file must stay whole, and the
    /// earlier messages must go, also those behind its first part.
    pub async fn purge_within_file(&mut self, user: User) -> Checked<bool> {
        if !self.is_active(user) {
            return Ok(false);
        }
        self.site.await_calm().await?;
        let bus = self.bus(user);
        let subject = self.own_room(user, settings(Protection::Encrypted, Keeping::Always).private(true)).await?;
        let room = subject.as_str();
        let publisher = Box::pin(bus.publisher(room)).await?;
        let before = Box::pin(publisher.send("before")).await?.sequence;

        // The writer sends the first part at once, and the last one when the file ends.
        let content = vec![7; FILE_PART_BYTES + 1];
        let mut writer = Box::pin(bus.begin_file(&publisher, "whole")).await?;
        Box::pin(writer.write(&content)).await?;
        while bus.room(room).await?.head == before.0 {
            sleep(Duration::from_millis(100)).await;
        }
        for _ in 0..self.random.between(1, 6) {
            Box::pin(publisher.send("purged")).await?;
        }
        let kept = Box::pin(publisher.send("kept")).await?.sequence;
        let file = Box::pin(writer.finish()).await?.sequence;

        Box::pin(bus.client().purge_room(&subject, PurgeBefore::Sequence(kept))).await?;
        sleep(DELETION_LAG).await;
        let page = Box::pin(bus.read(room, Start::Earliest, 100)).await?;
        let left: Vec<_> = page.messages.iter().map(|opened| opened.message.sequence).collect();
        ensure!(Access, left == [kept, file], "a purge before {kept} leaves {left:?}, and the file is at {file}");
        let download = async { bus.get_file(room, file.0).await?.into_stream().try_collect::<Vec<_>>().await };
        let is_whole = Box::pin(download).await.map(|pieces| pieces.concat() == content);
        ensure!(Kept, is_whole == Ok(true), "after a purge between its parts, fetching the file gives {is_whole:?}");
        self.remove_own_room(user, &subject).await?;
        Ok(true)
    }
}
