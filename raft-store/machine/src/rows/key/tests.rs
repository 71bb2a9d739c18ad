use super::*;

const ROOM: RoomId = RoomId([0xab; 16]);
const PRODUCER: ProducerId = ProducerId([0xcd; 8]);

fn one_of_each() -> Vec<(Key<'static>, u8)> {
    let (request, device) = (RequestId([3; 16]), DeviceId([4; 16]));
    vec![
        (Key::Group, 1),
        (Key::Cluster, 2),
        (Key::Node(NodeId(7)), 3),
        (Key::User("alice"), 4),
        (Key::Directory(ROOM), 5),
        (Key::Subject("a.b"), 6),
        (Key::Request(request), 7),
        (Key::RequestExpiry(9, request), 8),
        (Key::PendingRoom(ROOM), 9),
        (Key::Access("@member"), 10),
        (Key::PendingAccess("alice"), 11),
        (Key::Audit(6), 12),
        (Key::Invitation("bob"), 13),
        (Key::Quotas, 14),
        (Key::RoomCount("bob"), 15),
        (Key::Room(ROOM), 16),
        (Key::Member(ROOM, "alice"), 17),
        (Key::Roster(ROOM, 1), 18),
        (Key::Producer(ROOM, PRODUCER), 19),
        (Key::ProducerCount(ROOM, "alice"), 20),
        (Key::ProducerExpiry(5, ROOM, PRODUCER), 21),
        (Key::DeviceList("alice"), 22),
        (Key::Device("alice", device), 23),
        (Key::Segment(2), 24),
        (Key::Answers(ROOM, PRODUCER, 3), 25),
        (Key::Span(ROOM, 4), 26),
        (Key::RetentionDue(5, ROOM), 27),
        (Key::AccessCopy("alice"), 28),
        (Key::KeyPool("alice", device), 29),
        (Key::OneTimeKey("alice", device, 7), 30),
        (Key::Mailbox("alice", device), 31),
        (Key::Letter("alice", device, 8), 32),
        (Key::KeyBackup("alice"), 33),
        (Key::BackedUpKey("alice", 2, [5; 32]), 34),
        (Key::EpochBump(ROOM, 6), 35),
        (Key::Revocation("alice"), 36),
        (Key::Consumer(ROOM, "alice", "billing"), 37),
        (Key::PendingRemoval(ROOM), 38),
        (Key::Keyring(ROOM, [6; 32]), 39),
        (Key::Wrap(ROOM, [6; 32], device, DeviceId([7; 16])), 40),
        (Key::Ticket(ROOM, [6; 32], [5; 32]), 41),
        (Key::Writer(ROOM, "alice"), 42),
        (Key::KeyringDue(5, ROOM, [6; 32]), 43),
        (Key::TicketDue(5, ROOM, [6; 32], [5; 32]), 44),
        (Key::MessageId(ROOM, [8; 16]), 45),
        (Key::IdPage(ROOM, 2), 46),
        (Key::RoomIds(ROOM), 47),
        (Key::IdsDue(5, ROOM), 48),
        (Key::SetAside(ROOM, "alice", "billing", 0, 7), 49),
        (Key::Filter("alice", "billing", "jobs.>"), 50),
        (Key::Sweep("alice", "billing", "jobs.>"), 51),
        (Key::WorkDue("alice", "billing", 5, ROOM), 52),
        (Key::LeftOut(ROOM, "alice", "billing"), 53),
        (Key::Erasing(ROOM, 9), 54),
        (Key::Overflow(ROOM, "alice", "billing", 1, 7, 9), 55),
        (Key::File(ROOM, 9), 56),
        (Key::FileMessage(ROOM, 7), 57),
        (Key::FileDue(5, ROOM, 9), 58),
        (Key::Invitee(ROOM, "alice"), 59),
        (Key::SkipPage(ROOM, 2), 60),
        (Key::Expiring(5, ROOM, 2), 61),
        (Key::EndedDevice(ROOM, DeviceId([3; 16])), 62),
        (Key::ForwardPosition(ROOM, "alice", "gate-chat"), 63),
        (Key::RoomState(ROOM), 70),
        (Key::Entry(ROOM, 1, "db/host"), 71),
        (Key::Change(ROOM, 7), 72),
        (Key::StateWriter(ROOM, "alice 0102"), 73),
        (Key::StateDue(0, 5, ROOM, 1, "db/host"), 74),
        (Key::LockPauses("a.b"), 75),
        (Key::Fired(ROOM, "beat"), 76),
        (Key::SkippedRevisions(7), 77),
        (Key::IdLog(ROOM), 80),
        (Key::IdLogDue(5, ROOM), 81),
        (Key::IdChunk(ROOM, 2), 82),
        (Key::IdIndex(ROOM, 2), 83),
        (Key::Root, 128),
        (Key::Certificates([1; 32], [2; 32]), 129),
        (Key::OlderClients("alice"), 130),
        (Key::KeyEnd([1; 32], [2; 16]), 131),
        (Key::AccessHead, 132),
        (Key::AccessRecord(7), 133),
        (Key::LoggedRoot, 134),
        (Key::LoggedUser("alice"), 135),
        (Key::LoggedKey([2; 16]), 136),
        (Key::LoggedInvitation("alice"), 137),
        (Key::UnsealedEnd([2; 16]), 138),
        (Key::ReducedKey([2; 16]), 139),
        (Key::Addresses("alice"), 140),
    ]
}

#[test]
fn ordinals_are_pinned_and_keys_parse_back() {
    for (key, ordinal) in one_of_each() {
        assert_eq!(key.encode()[0], ordinal, "{key:?}");
        assert_eq!(Key::parse(&key.encode()), Some(key));
    }
}

#[test]
fn other_bytes_are_no_key() {
    for (key, _) in one_of_each() {
        let bytes = key.encode();
        assert_eq!(Key::parse(&[&bytes[..], &[0, 1]].concat()), None, "{key:?}");
    }
    assert_eq!(Key::parse(&[]), None);
    assert_eq!(Key::parse(&[0]), None);
    assert_eq!(Key::parse(&[ordinal::NODE, 1]), None);
}

#[test]
fn a_range_ends_at_the_next_prefix() {
    assert_eq!(range_of(&[1, 255]), (vec![1, 255], vec![2]));
    assert_eq!(range_of_kind(5), (vec![5], vec![6]));
}
