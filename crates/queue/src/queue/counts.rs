//! Job counts by service and status. They are updated incrementally, so reading them needs no scan of the jobs.
//!
//! Service names come from clients, so only the first [`MAX_SERVICES`] are counted separately, for the lifetime of the
//! node. All further services share one row.

use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::{JobOptions, JobStatus, Needs, ServiceName};

use super::job_classes::JobClassId;
use super::state_machine::Queue;
use super::table::{JobTable, STATUSES};

const MAX_SERVICES: usize = 100;

/// The job counts of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ServiceCounts {
    /// The service, or `None` for the row shared by all services beyond the limit.
    pub service: Option<ServiceName>,
    pub(super) current: [u64; STATUSES],
    pub(super) finished: [u64; STATUSES],
}

impl ServiceCounts {
    /// The number of jobs that clients currently see with this status.
    pub fn current(&self, status: JobStatus) -> u64 {
        self.current[status as usize]
    }

    /// How many jobs have durably finished with this status since the node started, excluding those that finished on
    /// other masters.
    pub fn finished(&self, status: JobStatus) -> u64 {
        self.finished[status as usize]
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CountsByService {
    pub(super) rows: Vec<ServiceCounts>,
    /// The row index of each job class.
    row_of: Vec<u8>,
}

impl CountsByService {
    /// The counts for a job class returned by [`Queue::acquire_class`].
    #[inline]
    pub(super) fn for_class(&mut self, class: JobClassId) -> &mut ServiceCounts {
        &mut self.rows[usize::from(self.row_of[class.index()])]
    }

    #[cold]
    fn assign(&mut self, class: JobClassId, service: &ServiceName) {
        let known = self.rows.iter().position(|row| row.service.as_ref().is_none_or(|name| name == service));
        let row = known.unwrap_or_else(|| {
            let service = (self.rows.len() < MAX_SERVICES).then(|| service.clone());
            self.rows.push(ServiceCounts { service, ..ServiceCounts::default() });
            self.rows.len() - 1
        });
        self.row_of.resize(self.row_of.len().max(class.index() + 1), 0);
        self.row_of[class.index()] = u8::try_from(row).expect("MAX_SERVICES is below 256");
    }
}

impl Queue {
    /// Acquires the job class for a job that is about to enter the table.
    #[inline]
    pub(super) fn acquire_class(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
        time: TimeRequirement,
    ) -> JobClassId {
        let class = self.classes.acquire(service, method, options, needs, time);
        if self.classes.is_used_once(class) {
            let has_batch = options.is_some_and(|options| options.batch.is_some());
            let is_command = self.classes.is_command(class);
            self.events.push(super::SchedulingEvent::Created { workload: class.workload(), has_batch, is_command });
            for scope in PlacementScope::ALL {
                self.table.by_service.assign(class.workload().class(scope), self.classes.service(class));
            }
        }
        class
    }
}

impl JobTable {
    pub fn counts_by_service(&self) -> &[ServiceCounts] {
        &self.by_service.rows
    }
}
