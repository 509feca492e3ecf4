//! S14: fences increase in the order of the grants, and each holder gets a fence that the server
//! has issued for its request.

use std::collections::{BTreeMap, BTreeSet};

/// The fences that the server has issued.
#[derive(Default)]
pub(super) struct Fences {
    /// The last fence of each key, and whether the server may have lost the counter since then.
    last: BTreeMap<Vec<u8>, (u64, bool)>,
    /// Keys whose last fence belongs to the holders of a shared lock. A holder that joins them gets
    /// the same fence.
    shared: BTreeSet<Vec<u8>>,
    /// The fences that shared locks have had, and whether the server may have returned to older
    /// data since then.
    common: BTreeMap<(Vec<u8>, u64), bool>,
    /// The last fence of each key that came from the server's clock. Further fences in the same
    /// microsecond count up from this one.
    from_clock: BTreeMap<Vec<u8>, u64>,
    /// The fences of each request, one for each successful write.
    by_request: BTreeMap<u64, Vec<u64>>,
    /// The server's clock was set, so it may be behind the last fence.
    clock_was_set: bool,
}

impl Fences {
    /// Records a grant, with or without a fence.
    pub(super) fn granted(&mut self, key: &[u8], is_shared: bool) {
        if !is_shared {
            self.shared.remove(key);
        }
    }

    /// Checks a fence that the server has returned. This is a new fence, or the common fence of a
    /// shared lock.
    pub(super) fn check_issued(
        &mut self,
        request: u64,
        key: &[u8],
        fence: u64,
        is_shared: bool,
    ) -> Result<(), String> {
        self.by_request.entry(request).or_default().push(fence);
        let joins = is_shared && !self.shared.insert(key.to_vec());
        // Older data can contain a shared lock that had ended. A holder that joins this lock gets
        // its old fence.
        if is_shared && *self.common.entry((key.to_vec(), fence)).or_default() {
            return Ok(());
        }
        let previous = self.last.insert(key.to_vec(), (fence, false));
        let from_clock = self.from_clock.entry(key.to_vec()).or_insert(fence);
        if previous.is_some_and(|(last, _)| fence > last + 1) {
            *from_clock = fence;
        }
        match previous {
            // Without the counter, the server can only use its clock.
            Some((_, true)) if self.clock_was_set => Ok(()),
            // In the simulation, a server can lose its data and issue the next fence in the same
            // microsecond.
            Some((last, true)) if fence == last || fence == *from_clock => Ok(()),
            Some((last, _)) if fence == last && joins => Ok(()),
            Some((last, _)) if fence <= last => Err(format!(
                "S14 fence {fence} of {} comes after {last}",
                key.escape_ascii()
            )),
            _ => Ok(()),
        }
    }

    /// Returns the last fence of a request.
    pub(super) fn last_of(&self, request: u64) -> Option<u64> {
        self.by_request.get(&request)?.last().copied()
    }

    /// Records that the server may have lost all counters.
    pub(super) fn handle_data_loss(&mut self) {
        self.common
            .values_mut()
            .for_each(|may_return| *may_return = true);
        self.last.values_mut().for_each(|last| last.1 = true);
    }

    pub(super) fn clock_was_set(&mut self) {
        self.clock_was_set = true;
    }

    /// Checks the fence that a holder got. A holder that did not ask for a fence must get none.
    pub(super) fn check_reported(
        &self,
        request: u64,
        is_fenced: bool,
        fence: Option<u64>,
    ) -> Result<(), String> {
        let issued = self.by_request.get(&request).map_or(&[][..], Vec::as_slice);
        let is_valid = match fence {
            None => !is_fenced,
            Some(fence) => is_fenced && issued.contains(&fence),
        };
        if !is_valid {
            return Err(format!(
                "S14 request {request} got the fence {fence:?}, but the server issued {issued:?}"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checker_allows_lower_fences_only_after_data_loss_and_a_clock_change() {
        let mut fences = Fences::default();
        assert_eq!(fences.check_issued(1, b"a", 7, false), Ok(()));
        assert_eq!(fences.check_issued(2, b"b", 7, false), Ok(()));
        assert!(fences.check_issued(3, b"a", 7, false).is_err());
        // After a restart without data, the clock still makes the fences increase.
        fences.handle_data_loss();
        assert!(fences.check_issued(4, b"a", 6, false).is_err());
        fences.clock_was_set();
        assert!(fences.check_issued(5, b"a", 5, false).is_err());
        fences.handle_data_loss();
        assert_eq!(fences.check_issued(6, b"a", 4, false), Ok(()));
        assert!(fences.check_issued(7, b"a", 4, false).is_err());
        assert_eq!(fences.check_reported(6, true, Some(4)), Ok(()));
        assert_eq!(fences.check_reported(8, false, None), Ok(()));
        assert!(fences.check_reported(6, true, Some(5)).is_err());
        assert!(fences.check_reported(6, true, None).is_err());
        assert!(fences.check_reported(6, false, Some(4)).is_err());
    }

    #[test]
    fn shared_holders_have_one_fence_and_the_next_group_a_higher_one() {
        let mut fences = Fences::default();
        assert_eq!(fences.check_issued(1, b"a", 7, true), Ok(()));
        assert_eq!(fences.check_issued(2, b"a", 7, true), Ok(()));
        assert!(fences.check_issued(3, b"a", 7, false).is_err());
        fences.granted(b"a", false);
        assert!(fences.check_issued(4, b"a", 7, true).is_err());
    }
}
