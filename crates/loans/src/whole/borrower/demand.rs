//! Computes how many more workers the queue needs, and which peers could supply them.

use std::collections::BTreeSet;

use mutirao_wire::ServiceName;

use crate::whole::{LoanPeer, MAX_LOANS, Saturation, ServiceDemand, THIRD_PARTY_SERVICE};

/// The services that a worker or a peer offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferedServices<'a> {
    /// The services are unknown, so any service might be offered.
    Anything,
    Listed(&'a [ServiceName]),
    /// Only the service that third-party classroom programs support.
    ThirdParty,
}

impl OfferedServices<'_> {
    /// The services that a peer's workers offer.
    pub(super) fn from_peer(peer: &LoanPeer) -> OfferedServices<'_> {
        match peer.services.as_slice() {
            [] if !peer.native => OfferedServices::ThirdParty,
            [] => OfferedServices::Anything,
            services => OfferedServices::Listed(services),
        }
    }

    pub(super) fn includes(&self, service: &ServiceName) -> bool {
        match self {
            OfferedServices::Anything => true,
            OfferedServices::Listed(services) => services.contains(service),
            OfferedServices::ThirdParty => service.as_str() == THIRD_PARTY_SERVICE,
        }
    }
}

impl Saturation {
    /// The number of additional workers needed, given that they could run `runnable` of the waiting jobs.
    ///
    /// The capacity is the number of pending jobs that is normal for this master's own workers. To keep the waiting
    /// time the same, the number of workers must grow with the queue: by `workers x (pending - capacity) / capacity`,
    /// rounded up. With 4 workers and the course's example of 150 jobs at a capacity of 100, that is 2.
    ///
    /// Only the jobs above the capacity that the additional workers can run are counted. The result never exceeds the
    /// number of these jobs, or [`MAX_LOANS`]. A master without workers counts as having one. An unsaturated master
    /// needs one worker if borrowed workers have left behind jobs that no local worker can run.
    pub(super) fn extra_workers(&self, runnable: u64) -> u32 {
        if !self.saturated {
            return u32::from(self.has_stranded_jobs && runnable > 0);
        }
        let excess = self.pending.saturating_sub(self.capacity).min(runnable);
        let wanted = (u128::from(self.workers.max(1)) * u128::from(excess)).div_ceil(u128::from(self.capacity.max(1)));
        let limit = excess.min(MAX_LOANS as u64);
        u32::try_from(wanted.min(u128::from(limit))).expect("at most as many as there are loans")
    }

    /// The number of waiting jobs that a worker with these services can run.
    pub(super) fn runnable(&self, offers: OfferedServices<'_>) -> u64 {
        let indices: BTreeSet<usize> = match offers {
            OfferedServices::Anything => return self.pending,
            OfferedServices::Listed(services) => {
                services.iter().filter_map(|one| self.index_of(one.as_str())).collect()
            }
            OfferedServices::ThirdParty => self.index_of(THIRD_PARTY_SERVICE).into_iter().collect(),
        };
        indices.into_iter().fold(0, |sum: u64, index| sum.saturating_add(self.needs[index].waiting))
    }

    /// How many additional workers with these services are needed.
    pub(crate) fn extra_workers_for(&self, services: &[ServiceName]) -> u32 {
        self.extra_workers(self.runnable(OfferedServices::Listed(services)))
    }

    /// Whether any waiting job needs one of these services.
    pub(crate) fn needs_any_of(&self, services: &[ServiceName]) -> bool {
        services.iter().any(|service| self.index_of(service.as_str()).is_some())
    }

    /// The services that have waiting jobs but no connected local worker, each with its job count.
    pub(super) fn unserved(&self) -> impl Iterator<Item = (&ServiceName, u64)> {
        self.needs
            .iter()
            .filter(|need| !need.has_local_worker)
            .map(|ServiceDemand { service, waiting, .. }| (service, *waiting))
    }

    fn index_of(&self, service: &str) -> Option<usize> {
        self.needs.binary_search_by(|need| need.service.as_str().cmp(service)).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(pending: u64, capacity: u64, workers: u64) -> u32 {
        let load = Saturation { saturated: true, pending, capacity, workers, ..Saturation::default() };
        load.extra_workers(pending)
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    /// A queue of 150 jobs at a capacity of 100, with 4 workers and these numbers of waiting jobs.
    fn queue(needs: &[(&str, u64)]) -> Saturation {
        let needs = needs.iter().map(|(service, waiting)| ServiceDemand {
            service: name(service),
            waiting: *waiting,
            has_local_worker: true,
        });
        let needs = needs.collect();
        Saturation { saturated: true, pending: 150, capacity: 100, workers: 4, needs, ..Saturation::default() }
    }

    #[test]
    fn extra_workers_keep_the_wait_as_short_as_at_capacity() {
        assert_eq!(of(150, 100, 4), 2);
        assert_eq!(of(101, 100, 4), 1);
        assert_eq!(of(200, 100, 3), 3);
        assert_eq!(of(200, 100, 0), 1, "a master without workers counts as one with one");
        assert_eq!(of(100, 100, 4), 0);
        assert_eq!(of(10_000, 100, 50), 50 * 99, "the limit for one request does not apply here");
        assert_eq!(of(u64::MAX, 1, u64::MAX), MAX_LOANS as u32);
        assert_eq!(of(12, 10, 1000), 2, "no more than jobs above the capacity");
        let unsaturated =
            Saturation { saturated: false, pending: 500, capacity: 100, workers: 4, ..Saturation::default() };
        assert_eq!(unsaturated.extra_workers(500), 0);
    }

    #[test]
    fn a_peer_is_asked_only_for_jobs_that_its_workers_can_run() {
        let load = queue(&[("primes", 20), ("query", 10), ("slepp", 120)]);
        let of = |offers| load.extra_workers(load.runnable(offers));
        assert_eq!(load.runnable(OfferedServices::ThirdParty), 10);
        let both = [name("query"), name("primes"), name("query"), name("render")];
        assert_eq!(load.runnable(OfferedServices::Listed(&both)), 30, "each service counts once");
        assert_eq!(of(OfferedServices::Listed(&both)), 2, "4 x 30 / 100");
        assert_eq!(of(OfferedServices::ThirdParty), 1);
        let other = [name("render")];
        assert_eq!(of(OfferedServices::Listed(&other)), 0);
        assert_eq!((load.runnable(OfferedServices::Anything), of(OfferedServices::Anything)), (150, 2));
        // Each service has half of the jobs. A peer that runs one of them is worth asking, even though these 75 jobs
        // alone are below the capacity.
        let load = queue(&[("primes", 75), ("query", 75)]);
        assert_eq!(load.extra_workers(load.runnable(OfferedServices::ThirdParty)), 2);
    }

    #[test]
    fn without_known_services_a_third_party_master_runs_query_and_a_native_master_anything() {
        let mut one = crate::whole::tests::loan_peer("B", 9102);
        assert_eq!(OfferedServices::from_peer(&one), OfferedServices::Anything);
        one.services = vec![name("sleep")];
        assert_eq!(OfferedServices::from_peer(&one), OfferedServices::Listed(&[name("sleep")]));
        assert!(
            OfferedServices::from_peer(&one).includes(&name("sleep"))
                && !OfferedServices::from_peer(&one).includes(&name("query"))
        );
        one.native = false;
        assert_eq!(OfferedServices::from_peer(&one), OfferedServices::Listed(&[name("sleep")]));
        one.services.clear();
        assert_eq!(OfferedServices::from_peer(&one), OfferedServices::ThirdParty);
        assert!(
            OfferedServices::from_peer(&one).includes(&name("query"))
                && !OfferedServices::from_peer(&one).includes(&name("sleep"))
        );
    }

    proptest! {
        #[test]
        fn a_longer_queue_never_needs_fewer(pending: u64, more: u32, capacity in 1..=u64::MAX, workers: u64) {
            let longer = pending.saturating_add(u64::from(more));
            prop_assert!(of(longer, capacity, workers) >= of(pending, capacity, workers));
            prop_assert!(pending <= capacity || of(pending, capacity, workers) >= 1);
        }

        #[test]
        fn demand_grows_with_the_runnable_jobs_and_never_exceeds_them(
            pending: u64, capacity in 1..=u64::MAX, workers: u64, runnable: u64, more: u32,
        ) {
            let load = Saturation { saturated: true, pending, capacity, workers, ..Saturation::default() };
            let few = load.extra_workers(runnable);
            let many = load.extra_workers(runnable.saturating_add(u64::from(more)));
            prop_assert!(few <= many && u64::from(few) <= runnable && many <= load.extra_workers(pending).max(few));
            prop_assert!(pending <= capacity || runnable == 0 || few >= 1);
        }
    }
}
