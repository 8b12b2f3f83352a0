//! Groups jobs into *job classes*, so that the attributes that many jobs share are stored once, under a small id.
//!
//! Jobs belong to the same *workload* if they agree in service, method, queue, batch, user, needs and locality. A
//! workload has one *job class*, and therefore one ready queue, for each [`PlacementScope`].

use std::collections::BTreeMap;

use mutirao_state_machine::attempts::PlacementScope;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::{BatchName, JobOptions, Needs, QueueName, ServiceName};

use super::past_waits::StallRecord;
use super::scheduling::{SchedulingEvent, SchedulingEvents};

/// The id of a job class: a workload and a placement scope. It is reused once the workload has no jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobClassId(u32);

/// The id of a workload. It is reused once the workload has no jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkloadId(u32);

const SCOPE_COUNT: u32 = PlacementScope::ALL.len() as u32;

impl JobClassId {
    /// The index of this class in per-class tables.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// The inverse of [`JobClassId::index`].
    pub const fn new(index: u32) -> JobClassId {
        JobClassId(index)
    }

    #[inline]
    pub const fn workload(self) -> WorkloadId {
        WorkloadId(self.0 / SCOPE_COUNT)
    }

    /// Which workers the jobs of this class may use.
    #[inline]
    pub const fn scope(self) -> PlacementScope {
        PlacementScope::ALL[(self.0 % SCOPE_COUNT) as usize]
    }
}

impl WorkloadId {
    /// The index of this workload in per-workload tables.
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    #[inline]
    pub const fn class(self, scope: PlacementScope) -> JobClassId {
        JobClassId(self.0 * SCOPE_COUNT + scope as u32)
    }
}

/// The attributes that distinguish the workloads of one service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct WorkloadKey {
    method: ServiceName,
    queue: Option<QueueName>,
    batch: Option<BatchName>,
    owner: Option<String>,
    is_local: bool,
    is_lab_only: bool,
    needs: Needs,
    time: TimeRequirement,
}

impl WorkloadKey {
    fn new(method: ServiceName, options: Option<&JobOptions>, needs: Needs, time: TimeRequirement) -> WorkloadKey {
        WorkloadKey {
            method,
            queue: options.and_then(JobOptions::named_queue).cloned(),
            batch: options.and_then(|options| options.batch.clone()),
            owner: options.and_then(|options| options.owner.clone()),
            is_local: options.is_some_and(|options| options.local),
            is_lab_only: options.is_some_and(|options| options.lab_only),
            needs,
            time,
        }
    }
}

/// The reference-counted table of workloads and their job classes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct JobClasses {
    /// The entries, indexed by workload id. An entry with a reference count of zero is free.
    entries: Vec<WorkloadEntry>,
    free: Vec<WorkloadId>,
    /// The workloads of each service.
    workloads: BTreeMap<ServiceName, BTreeMap<WorkloadKey, WorkloadId>>,
    /// The most recently acquired workload.
    last_used: WorkloadId,
    /// The number of workloads whose jobs need several slots, a declared amount of memory, or named resources.
    large_workloads: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct WorkloadEntry {
    service: ServiceName,
    key: WorkloadKey,
    stall: StallRecord,
    unfinished: u64,
    /// The number of jobs in this workload.
    ref_count: u64,
}

impl JobClasses {
    #[inline]
    fn entry(&self, class: JobClassId) -> &WorkloadEntry {
        &self.entries[class.workload().0 as usize]
    }

    #[inline]
    fn entry_mut(&mut self, class: JobClassId) -> &mut WorkloadEntry {
        &mut self.entries[class.workload().0 as usize]
    }

    /// The class that a new job with these attributes would get, if it already exists.
    pub(super) fn find(
        &self,
        service: &ServiceName,
        method: &ServiceName,
        options: Option<&JobOptions>,
        needs: &Needs,
        time: TimeRequirement,
    ) -> Option<JobClassId> {
        let workload =
            self.workloads.get(service)?.get(&WorkloadKey::new(method.clone(), options, needs.clone(), time))?;
        Some(workload.class(PlacementScope::Anywhere))
    }

    /// Returns the class for a new job with these attributes, and increments its reference count.
    #[inline]
    pub(super) fn acquire(
        &mut self,
        service: ServiceName,
        method: ServiceName,
        options: Option<&JobOptions>,
        needs: Needs,
        time: TimeRequirement,
    ) -> JobClassId {
        let key = WorkloadKey::new(method, options, needs, time);
        // Consecutive jobs often belong to the same workload.
        let last = self.entries.get(self.last_used.0 as usize);
        if !last.is_some_and(|entry| entry.ref_count > 0 && entry.service == service && entry.key == key) {
            self.last_used = self.find_or_add(service, key);
        }
        self.entries[self.last_used.0 as usize].ref_count += 1;
        self.last_used.class(PlacementScope::Anywhere)
    }

    fn find_or_add(&mut self, service: ServiceName, key: WorkloadKey) -> WorkloadId {
        if let Some(workload) = self.workloads.get(&service).and_then(|keys| keys.get(&key)) {
            return *workload;
        }
        let entry = WorkloadEntry {
            service: service.clone(),
            key: key.clone(),
            stall: StallRecord::default(),
            unfinished: 0,
            ref_count: 0,
        };
        let workload = match self.free.pop() {
            Some(workload) => {
                self.entries[workload.0 as usize] = entry;
                workload
            }
            None => {
                self.entries.push(entry);
                WorkloadId(u32::try_from(self.entries.len() - 1).expect("so many kinds of jobs fit in no memory"))
            }
        };
        self.large_workloads += usize::from(key.needs.is_large());
        self.workloads.entry(service).or_default().insert(key, workload);
        workload
    }

    /// Releases one job's reference to a class, and frees the workload with its last job.
    pub(super) fn release(&mut self, class: JobClassId, events: &mut SchedulingEvents) {
        let entry = &mut self.entries[class.workload().0 as usize];
        entry.ref_count -= 1;
        if entry.ref_count > 0 {
            return;
        }
        self.large_workloads -= usize::from(entry.key.needs.is_large());
        if let Some(keys) = self.workloads.get_mut(&entry.service) {
            keys.remove(&entry.key);
            if keys.is_empty() {
                self.workloads.remove(&entry.service);
            }
        }
        self.free.push(class.workload());
        events.push(SchedulingEvent::Removed { workload: class.workload(), is_last: self.workloads.is_empty() });
        if self.workloads.is_empty() {
            *self = JobClasses::default();
        }
    }

    /// Whether the workload of this class has exactly one job.
    #[inline]
    pub(super) fn is_used_once(&self, class: JobClassId) -> bool {
        self.entry(class).ref_count == 1
    }

    /// Whether any job has this service.
    pub(super) fn has_service(&self, service: &ServiceName) -> bool {
        self.workloads.contains_key(service)
    }

    /// The service of a class that is in use.
    #[inline]
    pub fn service(&self, class: JobClassId) -> &ServiceName {
        &self.entry(class).service
    }

    /// Whether the jobs of a class that is in use are commands.
    #[inline]
    pub fn is_command(&self, class: JobClassId) -> bool {
        self.service(class).as_str() == "shell"
    }

    /// The method of a class that is in use.
    #[inline]
    pub fn method(&self, class: JobClassId) -> &ServiceName {
        &self.entry(class).key.method
    }

    /// The named queue of a class that is in use.
    #[inline]
    pub fn queue(&self, class: JobClassId) -> Option<&ServiceName> {
        self.entry(class).key.queue.as_ref()
    }

    /// The batch of a class that is in use.
    #[inline]
    pub fn batch(&self, class: JobClassId) -> Option<&BatchName> {
        self.entry(class).key.batch.as_ref()
    }

    /// The name that the user of a class types for its batch: without that user's prefix.
    pub fn typed_batch(&self, class: JobClassId) -> Option<BatchName> {
        let name = self.batch(class)?;
        Some(mutirao_conventions::batch_names::short_name(self.owner(class), name).unwrap_or_else(|| name.clone()))
    }

    /// The user who submitted the jobs of a class that is in use. Empty if unknown.
    #[inline]
    pub fn owner(&self, class: JobClassId) -> &str {
        self.entry(class).key.owner.as_deref().unwrap_or_default()
    }

    /// Whether the jobs of a class must run on this master's own workers.
    #[inline]
    pub fn is_local(&self, class: JobClassId) -> bool {
        self.entry(class).key.is_local || class.scope() == PlacementScope::LocalOnly
    }

    /// Whether the jobs of a class must not go to a neighbour.
    #[inline]
    pub fn is_lab_only(&self, class: JobClassId) -> bool {
        self.entry(class).key.is_lab_only
    }

    /// The resource requirements of a class that is in use.
    #[inline]
    pub fn needs(&self, class: JobClassId) -> &Needs {
        &self.entry(class).key.needs
    }

    /// How much time the jobs of a class need.
    #[inline]
    pub fn time(&self, class: JobClassId) -> TimeRequirement {
        self.entry(class).key.time
    }

    /// Whether any job needs several slots, declared memory or a named resource.
    #[inline]
    pub fn has_large_needs(&self) -> bool {
        self.large_workloads > 0
    }

    /// The record of why the jobs of a class have had to wait.
    pub(super) fn stall(&mut self, class: JobClassId) -> &mut StallRecord {
        &mut self.entry_mut(class).stall
    }

    #[inline]
    pub(super) fn unfinished_mut(&mut self, class: JobClassId) -> &mut u64 {
        &mut self.entry_mut(class).unfinished
    }

    /// The number of a workload's unfinished jobs. The id does not have to be in use.
    #[inline]
    pub fn unfinished(&self, workload: WorkloadId) -> u64 {
        self.entries.get(workload.index()).map_or(0, |entry| entry.unfinished)
    }

    /// One job class of each workload that is in use.
    pub fn workloads(&self) -> impl Iterator<Item = JobClassId> {
        let used = (0..).zip(&self.entries).filter(|(_, entry)| entry.ref_count > 0);
        used.map(|(workload, _)| WorkloadId(workload).class(PlacementScope::Anywhere))
    }

    /// Formats a class's service and method as `service.method`.
    pub(super) fn task_name(&self, class: JobClassId) -> String {
        format!("{}.{}", self.service(class), self.method(class))
    }

    /// The display name of a class's workload: its batch, or else `service.method`.
    pub fn describe(&self, class: JobClassId) -> String {
        self.entry(class).key.batch.as_ref().map_or_else(|| self.task_name(class), |batch| format!("batch {batch}"))
    }

    /// The sum of all reference counts, which equals the number of jobs.
    pub(super) fn total_refs(&self) -> u64 {
        self.entries.iter().map(|entry| entry.ref_count).sum()
    }

    /// Panics if the tables are inconsistent.
    pub(super) fn check_invariants(&self) {
        let listed = self.workloads.values().map(BTreeMap::len).sum::<usize>();
        assert_eq!(listed + self.free.len(), self.entries.len(), "each entry is in use or free");
        for (service, keys) in &self.workloads {
            assert!(!keys.is_empty(), "empty services are dropped");
            for (key, workload) in keys {
                let entry = &self.entries[workload.0 as usize];
                assert!((&entry.service, &entry.key) == (service, key) && entry.ref_count > 0);
                assert!(entry.unfinished <= entry.ref_count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_class_is_stored_once_and_dropped_with_its_last_use() {
        let name = |text| ServiceName::new(text).unwrap();
        let mut names = JobClasses::default();
        let take = |names: &mut JobClasses, method| {
            names.acquire(name("query"), name(method), None, Needs::default(), TimeRequirement::default())
        };
        let one = take(&mut names, "a");
        let two = take(&mut names, "a");
        let other = take(&mut names, "b");
        assert!(one == two && one != other);
        assert_eq!((names.total_refs(), names.task_name(other)), (3, "query.b".to_owned()));
        names.release(one, &mut SchedulingEvents::default());
        assert_eq!(
            names.find(&name("query"), &name("a"), None, &Needs::default(), TimeRequirement::default()),
            Some(one)
        );
        names.release(one, &mut SchedulingEvents::default());
        assert_eq!(names.find(&name("query"), &name("a"), None, &Needs::default(), TimeRequirement::default()), None);
        assert!(names.has_service(&name("query")) && !names.has_service(&name("a")));
        names.check_invariants();
        assert_eq!(take(&mut names, "c"), one, "its number is used again");
        assert_eq!((names.service(one).as_str(), names.method(one).as_str()), ("query", "c"));
        names.check_invariants();
        names.release(one, &mut SchedulingEvents::default());
        names.release(other, &mut SchedulingEvents::default());
        assert_eq!(names, JobClasses::default());
    }
}
