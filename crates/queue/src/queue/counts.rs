//! Counts jobs by service and status while they change, so that reading the counts visits no job.
//!
//! Clients choose the names of services. So only the first [`MAX_SERVICES`] names get counts of their own, which they
//! keep until the node stops. All later ones are counted together.

use mutirao_state_machine::attempts::Reach;
use mutirao_wire::time_left::TimeNeed;
use mutirao_wire::{JobOptions, JobStatus, Needs, ServiceName};

use super::names::Pair;
use super::state_machine::Queue;
use super::table::STATUSES;

const MAX_SERVICES: usize = 100;

/// The job counts of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ServiceCounts {
    /// `None` stands for all services above the limit.
    pub service: Option<ServiceName>,
    pub(super) current: [u64; STATUSES],
    pub(super) reached: [u64; STATUSES],
}

impl ServiceCounts {
    /// How many jobs are shown with this status now.
    pub fn current(&self, status: JobStatus) -> u64 {
        self.current[status as usize]
    }

    /// How often an end with this status was stored since the node started, without the ends at other masters.
    pub fn reached(&self, status: JobStatus) -> u64 {
        self.reached[status as usize]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ByService {
    pub(super) rows: Vec<ServiceCounts>,
    /// For each pair, the index of its row.
    row_of: Vec<u8>,
}

impl ByService {
    /// The counts for a pair that comes from [`Queue::take_pair`].
    #[inline]
    pub(super) fn of(&mut self, pair: Pair) -> &mut ServiceCounts {
        &mut self.rows[usize::from(self.row_of[pair.index()])]
    }

    #[cold]
    fn assign(&mut self, pair: Pair, service: &ServiceName) {
        let known = self.rows.iter().position(|row| row.service.as_ref().is_none_or(|name| name == service));
        let row = known.unwrap_or_else(|| {
            let service = (self.rows.len() < MAX_SERVICES).then(|| service.clone());
            self.rows.push(ServiceCounts { service, ..ServiceCounts::default() });
            self.rows.len() - 1
        });
        self.row_of.resize(self.row_of.len().max(pair.index() + 1), 0);
        self.row_of[pair.index()] = u8::try_from(row).expect("MAX_SERVICES is below 256");
    }
}

impl Queue {
    /// The pair of these names, for a job that is about to enter the table.
    #[inline]
    pub(super) fn take_pair(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
        time: TimeNeed,
    ) -> Pair {
        let pair = self.names.take(service, method, options, needs, time);
        if self.names.is_used_once(pair) {
            for reach in Reach::ALL {
                self.table.by_service.assign(pair.work().pair(reach), self.names.service(pair));
            }
        }
        pair
    }

    pub fn counts_by_service(&self) -> &[ServiceCounts] {
        &self.table.by_service.rows
    }
}
