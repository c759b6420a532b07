use std::time::Duration;

use raft_core::{Incarnation, NodeId, Term};

use super::*;

const RELEASED: &[u8] = include_bytes!("../../../tests/it/storage_released/0.1.1/bookmark");
const OWN: ClusterId = ClusterId(7);

fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

fn voter(incarnation: u64) -> Configuration {
    let member = Member::of_incarnation(NodeId(1), Incarnation(incarnation), "");
    Configuration::of_members([member], [], [])
}

fn position(last: EntryId, incarnation: u64) -> (SnapshotMeta, ImageHeader) {
    let header = ImageHeader {
        version: 1,
        library: 0,
        date_offset: 0,
        skipped: 0,
        time: Duration::ZERO,
        checksum: None,
        provenance: Default::default(),
    };
    (SnapshotMeta::new(last, voter(incarnation)), header)
}

/// Returns the frames of a save at entry 3, and of two commits. The first commit changes the voter.
fn frames() -> [Vec<u8>; 3] {
    let mut sessions = Sessions::default();
    let base = encode_base(&position(id(1, 3), 10), &sessions, Some(OWN)).unwrap();
    let (mut frames, save) = Frames::begin(&base).unwrap();
    let [first, second] = [(4, 10), (5, 11)].map(|(index, before)| {
        let change = encode_change(&position(id(1, index), 11), &mut sessions, &voter(before));
        let frame;
        (frames, frame) = frames.append(&change.unwrap()).unwrap();
        frame
    });
    [save, first, second]
}

fn is_damaged(saved: &[u8]) -> bool {
    matches!(Bookmark::decode(saved, 1), Err(Unreadable::Damaged))
}

#[test]
fn released_bookmark_opens_in_any_cluster() {
    let bookmark = Bookmark::decode(RELEASED, 1).unwrap().unwrap();
    assert_eq!((bookmark.meta.last, bookmark.header.time.as_nanos()), (id(2, 9), 5));
    let log = Restored::first_start(Configuration::default());
    assert_eq!(bookmark.check(&log, Some(id(2, 9)), &[OWN]), Ok(()));
}

#[test]
fn commits_move_the_bookmark() {
    let bookmark = Bookmark::decode(&frames().concat(), 1).unwrap().unwrap();
    assert_eq!((bookmark.meta, bookmark.cluster), (position(id(1, 5), 11).0, Some(OWN)));
}

#[test]
fn flipped_bit_or_missing_frame_is_damage() {
    for saved in [RELEASED.to_vec(), frames().concat()] {
        for at in 0..saved.len() {
            let mut damaged = saved.clone();
            damaged[at] ^= 1;
            assert!(is_damaged(&damaged), "byte {at}");
        }
    }
    let [save, _, second] = frames();
    assert!(is_damaged(&[save, second].concat()));
    assert!((1..20).all(|length| is_damaged(&vec![0; length])));
}

#[test]
fn foreign_or_impossible_bookmark_is_refused() {
    let mut log = Restored::first_start(voter(10));
    log.terms.extend(Term(2), 5);
    let check = |last, incarnation, lost, clusters: &[ClusterId]| {
        let base = encode_base(&position(last, incarnation), &Sessions::default(), Some(OWN));
        let bookmark = Bookmark::decode(&plain(&base.unwrap()), 1).unwrap().unwrap();
        bookmark.check(&log, lost, clusters).err().unwrap_or_default()
    };
    let other = ClusterId(8);
    assert_eq!(check(id(2, 5), 10, None, &[OWN]), "");
    assert!(check(id(2, 5), 99, None, &[OWN]).contains("another cluster than the log"));
    assert!(check(id(2, 6), 10, None, &[OWN]).contains("the log does not have"));
    // The log is under repair, so only the id of the cluster can be compared.
    let lost = Some(id(3, 9));
    assert_eq!(check(id(2, 7), 10, lost, &[other, OWN]), "", "a recovery has changed the id");
    assert!(check(id(2, 7), 10, lost, &[other]).contains("belongs to cluster 0000000000000007"));
    for impossible in [id(2, 10), id(2, 9), id(4, 7)] {
        assert!(check(impossible, 10, lost, &[OWN]).contains("the log does not have"));
    }
}

#[test]
fn installed_state_awaits_the_log_until_commit_or_recovery() {
    for cluster in [None, Some(OWN)] {
        let clusters = cluster.as_slice();
        let decode = |saved: &[u8]| Bookmark::decode(saved, 1).unwrap().unwrap();
        let mut sessions = Sessions::default();
        let mut base = encode_base(&position(id(1, 3), 10), &sessions, cluster).unwrap();
        assert!(!decode(&Frames::begin(&base).unwrap().1).awaits_log(clusters));
        base.push(INSTALLED);
        let (frames, save) = Frames::begin(&base).unwrap();
        assert!(decode(&save).awaits_log(clusters));
        assert!(!decode(&save).awaits_log(&[ClusterId(8), OWN]));
        let change = encode_change(&position(id(1, 4), 10), &mut sessions, &voter(10)).unwrap();
        let (_, commit) = frames.append(&change).unwrap();
        assert!(!decode(&[save, commit].concat()).awaits_log(clusters));
    }
}
