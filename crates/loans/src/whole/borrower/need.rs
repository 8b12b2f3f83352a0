//! How many more workers the queue needs, and from which neighbours.

use mutirao_sorted::SortedSet;
use mutirao_wire::ServiceName;

use crate::whole::{FOREIGN_SERVICE, MAX_LOANS, Need, Neighbour, Saturation};

/// The services that a worker or a neighbour offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Offers<'a> {
    /// Unknown: possibly any service.
    Anything,
    These(&'a [ServiceName]),
    /// The services of the classroom's programs.
    Foreign,
}

impl Offers<'_> {
    /// The services that the workers of `neighbour` offer.
    pub(super) fn of(neighbour: &Neighbour) -> Offers<'_> {
        match neighbour.services.as_slice() {
            [] if !neighbour.native => Offers::Foreign,
            [] => Offers::Anything,
            services => Offers::These(services),
        }
    }

    pub(super) fn include(&self, service: &ServiceName) -> bool {
        match self {
            Offers::Anything => true,
            Offers::These(services) => services.contains(service),
            Offers::Foreign => service.as_str() == FOREIGN_SERVICE,
        }
    }
}

impl Saturation {
    /// How many workers are needed in addition to this master's own, if these can run `runnable` of the waiting jobs.
    ///
    /// The capacity is the number of pending jobs that is normal for this master's own workers. To keep the waiting
    /// time the same, the number of workers must grow with the queue: by `workers x (pending - capacity) / capacity`,
    /// rounded up. With 4 workers and the course's example of 150 jobs at a capacity of 100, that is 2.
    ///
    /// Of the jobs above the capacity, only those count that the additional workers can run. The result is never higher
    /// than the number of these jobs, or than [`MAX_LOANS`]. A master without workers counts as having one.
    /// Leftovers need one worker.
    pub(super) fn extra(&self, runnable: u64) -> u32 {
        if !self.saturated {
            return u32::from(self.has_leftovers && runnable > 0);
        }
        let excess = self.pending.saturating_sub(self.capacity).min(runnable);
        let wanted = (u128::from(self.workers.max(1)) * u128::from(excess)).div_ceil(u128::from(self.capacity.max(1)));
        let most = excess.min(MAX_LOANS as u64);
        u32::try_from(wanted.min(u128::from(most))).expect("at most as many as there are loans")
    }

    /// How many waiting jobs somebody with these services can run.
    pub(super) fn runnable(&self, offers: Offers<'_>) -> u64 {
        let places: SortedSet<usize> = match offers {
            Offers::Anything => return self.pending,
            Offers::These(services) => services.iter().filter_map(|one| self.place_of(one.as_str())).collect(),
            Offers::Foreign => self.place_of(FOREIGN_SERVICE).into_iter().collect(),
        };
        places.into_iter().fold(0, |sum: u64, place| sum.saturating_add(self.needs[place].waiting))
    }

    /// How many additional workers with these services are needed.
    pub(crate) fn extra_for(&self, services: &[ServiceName]) -> u32 {
        self.extra(self.runnable(Offers::These(services)))
    }

    /// Whether any waiting job needs one of these services.
    pub(crate) fn is_for(&self, services: &[ServiceName]) -> bool {
        services.iter().any(|service| self.place_of(service.as_str()).is_some())
    }

    /// The services that have waiting jobs but are offered by none of this master's workers here, each with the number
    /// of its jobs.
    pub(super) fn stranded(&self) -> impl Iterator<Item = (&ServiceName, u64)> {
        self.needs.iter().filter(|need| !need.own).map(|Need { service, waiting, .. }| (service, *waiting))
    }

    fn place_of(&self, service: &str) -> Option<usize> {
        self.needs.binary_search_by(|need| need.service.as_str().cmp(service)).ok()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(pending: u64, capacity: u64, workers: u64) -> u32 {
        let load = Saturation { saturated: true, pending, capacity, workers, ..Saturation::default() };
        load.extra(pending)
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    /// A queue of 150 jobs at a capacity of 100, with 4 workers and these numbers of waiting jobs.
    fn queue(needs: &[(&str, u64)]) -> Saturation {
        let needs =
            needs.iter().map(|(service, waiting)| Need { service: name(service), waiting: *waiting, own: true });
        let needs = needs.collect();
        Saturation { saturated: true, pending: 150, capacity: 100, workers: 4, needs, ..Saturation::default() }
    }

    #[test]
    fn the_queue_is_waited_for_no_longer_than_at_the_capacity() {
        assert_eq!(of(150, 100, 4), 2);
        assert_eq!(of(101, 100, 4), 1);
        assert_eq!(of(200, 100, 3), 3);
        assert_eq!(of(200, 100, 0), 1, "a master without workers counts as one with one");
        assert_eq!(of(100, 100, 4), 0);
        assert_eq!(of(10_000, 100, 50), 50 * 99, "the limit for one request does not apply here");
        assert_eq!(of(u64::MAX, 1, u64::MAX), MAX_LOANS as u32);
        assert_eq!(of(12, 10, 1000), 2, "no more than jobs above the capacity");
        let calm = Saturation { saturated: false, pending: 500, capacity: 100, workers: 4, ..Saturation::default() };
        assert_eq!(calm.extra(500), 0);
    }

    #[test]
    fn only_what_the_workers_of_a_neighbour_can_run_is_needed_of_it() {
        let load = queue(&[("primes", 20), ("query", 10), ("slepp", 120)]);
        let of = |offers| load.extra(load.runnable(offers));
        assert_eq!(load.runnable(Offers::Foreign), 10);
        let both = [name("query"), name("primes"), name("query"), name("render")];
        assert_eq!(load.runnable(Offers::These(&both)), 30, "each service counts once");
        assert_eq!(of(Offers::These(&both)), 2, "4 x 30 / 100");
        assert_eq!(of(Offers::Foreign), 1);
        let other = [name("render")];
        assert_eq!(of(Offers::These(&other)), 0);
        assert_eq!((load.runnable(Offers::Anything), of(Offers::Anything)), (150, 2));
        // Each service has half of the jobs. A neighbour that runs one of them is worth asking, even though these 75
        // jobs alone are below the capacity.
        let load = queue(&[("primes", 75), ("query", 75)]);
        assert_eq!(load.extra(load.runnable(Offers::Foreign)), 2);
    }

    #[test]
    fn without_known_services_a_stranger_runs_query_and_a_native_master_anything() {
        let mut one = crate::whole::tests::neighbour("B", 9102);
        assert_eq!(Offers::of(&one), Offers::Anything);
        one.services = vec![name("sleep")];
        assert_eq!(Offers::of(&one), Offers::These(&[name("sleep")]));
        assert!(Offers::of(&one).include(&name("sleep")) && !Offers::of(&one).include(&name("query")));
        one.native = false;
        assert_eq!(Offers::of(&one), Offers::These(&[name("sleep")]));
        one.services.clear();
        assert_eq!(Offers::of(&one), Offers::Foreign);
        assert!(Offers::of(&one).include(&name("query")) && !Offers::of(&one).include(&name("sleep")));
    }

    proptest! {
        #[test]
        fn a_longer_queue_never_needs_fewer(pending: u64, more: u32, capacity in 1..=u64::MAX, workers: u64) {
            let longer = pending.saturating_add(u64::from(more));
            prop_assert!(of(longer, capacity, workers) >= of(pending, capacity, workers));
            prop_assert!(pending <= capacity || of(pending, capacity, workers) >= 1);
        }

        #[test]
        fn who_can_run_more_is_needed_no_less_and_nobody_for_more_than_there_is(
            pending: u64, capacity in 1..=u64::MAX, workers: u64, runnable: u64, more: u32,
        ) {
            let load = Saturation { saturated: true, pending, capacity, workers, ..Saturation::default() };
            let few = load.extra(runnable);
            let many = load.extra(runnable.saturating_add(u64::from(more)));
            prop_assert!(few <= many && u64::from(few) <= runnable && many <= load.extra(pending).max(few));
            prop_assert!(pending <= capacity || runnable == 0 || few >= 1);
        }
    }
}
