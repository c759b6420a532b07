//! The groups that a command line names.

use std::collections::BTreeSet;

use raft_rsm::host::GroupId;

/// The most groups that one command line can name.
const NAMED_MAX: usize = 1_000_000;

pub(crate) const GROUPS_HELP: &str = "The ids of the groups, such as 7 or 1-100,250";

#[derive(Clone, Debug)]
pub(crate) struct GroupList {
    /// In ascending order.
    pub(crate) ids: Vec<GroupId>,
    /// The group id, if the list was written as a plain number. `None` for any range, even `7-7`. A script
    /// that builds a range can then rely on one backup layout, with a folder per group, however many groups
    /// the range has.
    pub(crate) single: Option<GroupId>,
}

pub(crate) fn groups(text: &str) -> Result<GroupList, String> {
    let mut ranges = Vec::new();
    let mut count = 0_usize;
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let range = match (first.parse::<u64>(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last => first..=last,
            _ => return Err("expected numbers or ranges, such as 7 or 1-100,250".to_owned()),
        };
        count = count.saturating_add(range.size_hint().0);
        ranges.push(range);
    }
    if count > NAMED_MAX {
        return Err(format!("expected at most {NAMED_MAX} groups"));
    }
    let ids = BTreeSet::from_iter(ranges.into_iter().flatten()).into_iter().map(GroupId).collect();
    Ok(GroupList { ids, single: text.parse().ok().map(GroupId) })
}

#[test]
fn groups_are_numbers_and_ranges_within_a_limit() {
    assert_eq!(groups("7,1-3,2").unwrap().ids, [1, 2, 3, 7].map(GroupId));
    assert_eq!(["7", "7-7"].map(|text| groups(text).unwrap().single), [Some(GroupId(7)), None]);
    for wrong in ["", "a", "1,", "-1", "3-1", "1-2-3", "0-1000000", "1,0-18446744073709551615"] {
        assert!(groups(wrong).is_err(), "{wrong}");
    }
}
