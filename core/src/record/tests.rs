//! Tests of `Record`. A comparison between stores cannot find these bugs, because the stores share
//! this code.

use crate::config::Sharing;
use crate::record::{HolderEntry, QueueEntry, Record};

const NOW: u64 = 1_000;

fn held(sharing: Sharing) -> Record {
    let holder = HolderEntry {
        token: "holder".into(),
        until: NOW + 1,
        sharing,
    };
    Record {
        holders: [holder].into(),
        ..Record::default()
    }
}

#[test]
fn rule_s25_only_the_exclusive_holder_may_change_a_result() {
    assert!(held(Sharing::Exclusive).is_exclusive_holder(b"holder"));
    assert!(!held(Sharing::Exclusive).is_exclusive_holder(b"former"));
    assert!(!held(Sharing::Unlimited).is_exclusive_holder(b"holder"));
}

#[test]
fn rule_s14_record_is_kept_until_its_holder_waiter_fence_and_marker_have_passed() {
    let waiter = QueueEntry {
        token: "waiter".into(),
        joined_at: 0,
        until: NOW + 1,
        lease: core::time::Duration::ZERO,
        sharing: Sharing::Exclusive,
    };
    let mut records = [(); 3].map(|()| Record::default());
    records[0].queue.push(waiter);
    records[1].fence = Some(NOW);
    records[2].force_release_marker = Some(("operator".into(), NOW + 1));

    for record in records.into_iter().chain([held(Sharing::Exclusive)]) {
        assert!(!record.can_be_deleted(NOW), "{record:?}");
        assert!(record.can_be_deleted(NOW + 1), "{record:?}");
    }
}
