//! Tests of the receiving side: reordering, resumption, reservations and invalid messages.

use super::*;
use crate::snapshot::{FileEntry, encode_begin, encode_chunk, encode_offer, is_safe_name};
use crate::types::{AppliedState, LogPosition};
use proptest::prelude::*;

const VOTE: Vote = Vote {
    term: 1,
    node: NodeId(1),
    committed: true,
};

const RESUME_TIME: Duration = Duration::from_secs(300);
const MIB: u64 = 1 << 20;

fn rounds(time: Duration) -> u64 {
    time.as_millis() as u64 / ConsensusSettings::default().housekeeping_ms
}

#[test]
fn names_cannot_leave_the_directory() {
    for good in ["CURRENT", "000012.sst", "sub/MANIFEST-000004"] {
        assert!(is_safe_name(good), "{good}");
    }
    let long = "x".repeat(600);
    for bad in [
        "",
        "/etc/passwd",
        "../x",
        "a/../../x",
        "a//b",
        "a/.",
        "a\\b",
        "a\0b",
        &long,
    ] {
        assert!(!is_safe_name(bad), "{bad:?}");
    }
}

fn id(session: u64) -> TransferId {
    let sender = NodeId(1);
    TransferId { session, sender }
}

fn begin(session: u64, files: &[(&str, u64)]) -> Bytes {
    let entry = |(name, bytes): &(&str, u64)| FileEntry {
        name: name.to_string(),
        bytes: *bytes,
    };
    let files: Vec<FileEntry> = files.iter().map(entry).collect();
    encode_begin(id(session), &VOTE, &AppliedState::default(), &files)
}

fn end(session: u64) -> Bytes {
    let mut end = Vec::new();
    id(session).put(&mut end);
    end.into()
}

fn receiver(root: &Path) -> Mutex<Receiver> {
    Mutex::new(Receiver::new(GroupId(4), NodeSnapshots::for_tests(root)))
}

#[test]
fn a_snapshot_larger_than_the_free_space_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let mut receiver = receiver(root.path()).into_inner();
    let offered = receiver.offer(encode_offer(id(7), u64::MAX / 2)).unwrap_err();
    let begun = receiver.begin(begin(7, &[("a", u64::MAX / 2)]), None).unwrap_err();
    for rejected in [offered, begun] {
        assert!(rejected.to_string().contains("does not fit"), "{rejected}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn a_snapshot_from_after_the_senders_term_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let position = LogPosition {
        term: 2,
        leader: NodeId(2),
        index: 9,
    };
    let state = AppliedState {
        position: Some(position),
        membership: None,
    };
    let begun = receiver(root.path())
        .lock()
        .begin(encode_begin(id(7), &VOTE, &state, &[]), None);
    assert!(begun.unwrap_err().to_string().contains("newer"));
}

#[test]
fn chunks_may_be_reordered_and_an_interrupted_transfer_resumes() {
    let root = tempfile::tempdir().unwrap();
    let receiver = receiver(root.path());
    let write =
        |session, file, offset, data: &[u8]| write_chunk(&receiver, encode_chunk(id(session), file, offset, data));
    let files = [("a", 3), ("empty", 0), ("sub/b", 2)];
    assert_eq!(receiver.lock().begin(begin(7, &files), None).unwrap(), 0);
    write(7, 0, 2, b"y").unwrap();
    write(7, 2, 1, b"k").unwrap();
    write(7, 0, 0, b"he").unwrap();
    assert!(receiver.lock().end(end(7)).is_err(), "a byte is missing");

    assert_eq!(receiver.lock().begin(begin(8, &files), None).unwrap(), 3);
    assert!(write(7, 2, 0, b"no").is_err(), "the session has ended");
    assert!(write(8, 2, 0, b"too long").is_err() && write(8, 3, 0, b"x").is_err());
    let mut corrupt = encode_chunk(id(8), 2, 0, b"ok").to_vec();
    *corrupt.last_mut().unwrap() ^= 1;
    assert!(write_chunk(&receiver, corrupt.into()).is_err());
    assert!(receiver.lock().end(end(8)).is_err());
    write(8, 2, 0, b"ok").unwrap();
    let received = receiver.lock().end(end(8)).unwrap();
    received.sync().unwrap();
    let read = |name| fs::read(received.files.dir.as_ref().unwrap().path().join(name)).unwrap();
    assert_eq!([read("a"), read("empty"), read("sub/b")], [&b"hey"[..], b"", b"ok"]);
    drop(received);
    receiver.lock().discard();
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn other_files_start_from_zero_and_an_idle_transfer_leaves_nothing() {
    let root = tempfile::tempdir().unwrap();
    let receiver = receiver(root.path());
    receiver.lock().begin(begin(7, &[("a", 3)]), None).unwrap();
    write_chunk(&receiver, encode_chunk(id(7), 0, 0, b"he")).unwrap();
    assert_eq!(receiver.lock().begin(begin(8, &[("a", 4)]), None).unwrap(), 0);
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    (0..=rounds(RESUME_TIME)).for_each(|_| receiver.lock().count_round(None));
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn a_third_large_snapshot_waits_until_a_transfer_ends() {
    let root = tempfile::tempdir().unwrap();
    let node = NodeSnapshots::for_tests(root.path());
    let [mut one, mut two, mut three] = [1, 2, 3].map(|group| Receiver::new(GroupId(group), node.clone()));
    let offer = |receiver: &mut Receiver| receiver.offer(encode_offer(id(7), SMALL_BYTES_MAX + 1));
    offer(&mut one).unwrap();
    offer(&mut two).unwrap();
    assert!(matches!(offer(&mut three), Err(SnapshotError::Rejected(_))));
    three.offer(encode_offer(id(7), SMALL_BYTES_MAX)).unwrap();

    offer(&mut one).expect("a restart is allowed while no other group waits");
    assert!(offer(&mut one).is_err(), "a waiting group goes first");
    offer(&mut three).unwrap();
    assert!(offer(&mut one).is_err());
    // Its sender has stopped sending.
    (0..=RESERVATION_ROUNDS).for_each(|_| three.count_round(None));
    offer(&mut one).unwrap();
    assert!(offer(&mut three).is_err());
    two.discard();
    offer(&mut one).unwrap();
}

/// A receiver that has the first 3.5 MiB of a snapshot of 8 MiB, in two files.
fn partly_filled(root: &Path) -> Mutex<Receiver> {
    let receiver = receiver(root);
    receiver.lock().begin(large_begin(7), None).unwrap();
    for offset in 0..3 {
        let chunk = encode_chunk(id(7), 0, offset * MIB, &vec![1; MIB as usize]);
        write_chunk(&receiver, chunk).unwrap();
    }
    write_chunk(&receiver, encode_chunk(id(7), 1, 0, &vec![2; MIB as usize / 2])).unwrap();
    receiver
}

fn large_begin(session: u64) -> Bytes {
    begin(session, &[("a", 3 * MIB), ("b", 5 * MIB)])
}

/// Ends the receiver's process, and starts another one on the same directory.
fn restart(old: Mutex<Receiver>, root: &Path) -> Receiver {
    old.into_inner().park();
    let node = NodeSnapshots::for_tests(root);
    node.recover().unwrap();
    Receiver::new(GroupId(4), node)
}

/// INV-156.
#[test]
fn a_restarted_receiver_continues_after_what_it_has_synced() {
    let root = tempfile::tempdir().unwrap();
    let receiver = partly_filled(root.path());
    write_chunk(&receiver, encode_chunk(id(7), 1, MIB / 2, b"not synced")).unwrap();
    let restarted = Mutex::new(restart(receiver, root.path()));
    let next_chunk = encode_chunk(id(7), 1, MIB / 2 + 10, b"after a gap");
    let written = write_chunk(&restarted, next_chunk);
    assert!(written.is_err(), "the sender has not learned of the restart");
    let resumed_at = restarted.lock().begin(large_begin(8), None).unwrap();
    assert_eq!(resumed_at, 3 * MIB + MIB / 2);
}

/// INV-156.
#[test]
fn a_restarted_receiver_discards_files_that_are_shorter_than_recorded() {
    let root = tempfile::tempdir().unwrap();
    let receiver = partly_filled(root.path());
    let dir = fs::read_dir(root.path()).unwrap().next().unwrap().unwrap().path();
    fs::write(dir.join("files/b"), "short").unwrap();
    let mut restarted = restart(receiver, root.path());
    assert!(!dir.exists());
    assert_eq!(restarted.begin(large_begin(8), None).unwrap(), 0);
}

#[test]
fn the_files_of_a_group_that_does_not_start_again_are_removed() {
    let root = tempfile::tempdir().unwrap();
    let mut receiver = partly_filled(root.path()).into_inner();
    receiver.park();
    (0..rounds(RESUME_TIME)).for_each(|_| receiver.node.count_round());
    assert_eq!(receiver.node.groups_on_disk().unwrap(), [GroupId(4)]);
    receiver.node.count_round();
    assert_eq!(receiver.node.groups_on_disk().unwrap(), []);
}

#[test]
fn a_former_leader_may_resume_but_not_begin_and_a_new_leader_waits_for_it() {
    let root = tempfile::tempdir().unwrap();
    let mut receiver = partly_filled(root.path()).into_inner();
    let later_vote = Some(Vote { term: 2, ..VOTE });
    assert!(receiver.begin(begin(8, &[("other", 1)]), later_vote).is_err());
    assert_eq!(receiver.begin(large_begin(9), later_vote).unwrap(), 3 * MIB + MIB / 2);

    let new_leader = TransferId {
        session: 1,
        sender: NodeId(2),
    };
    let offer = encode_offer(new_leader, 8 * MIB);
    (0..rounds(SENDER_GRACE)).for_each(|_| receiver.count_round(None));
    assert!(receiver.offer(offer.clone()).unwrap().is_some());
    receiver.count_round(None);
    assert_eq!(receiver.offer(offer).unwrap(), None, "the former leader is silent");
}

#[test]
fn a_new_leader_waits_half_a_minute_at_most_however_much_has_arrived() {
    let root = tempfile::tempdir().unwrap();
    let mut incoming = partly_filled(root.path()).into_inner().take().unwrap();
    incoming.written = 200 << 30;
    assert_eq!(patience(&incoming, &ConsensusSettings::default()).as_secs(), 30);
}

proptest! {
    #[test]
    fn decoders_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let bytes = Bytes::from(bytes);
        let _ = decode_offer(&bytes);
        let _ = decode_begin(bytes.clone());
        let _ = decode_chunk(bytes);
    }
}
