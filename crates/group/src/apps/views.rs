//! The leader's view of the apps for users, which explains the state of each instance.

use mutirao_wire::AppName;
use mutirao_wire::apps::{AppRecord, AppView, AppsAnswer, AppsQuery, InstanceReport, InstanceState, InstanceView};
use mutirao_wire::time::{Seconds, Time};

use super::placement::{InstancePlacement, PlacementRequest};
use super::scheduler::AppScheduler;
use crate::ledger::{InstanceLease, Ledger};

/// Maximum number of instances shown per app, so that the answer stays within the protocol's line length limit.
const MAX_SHOWN_INSTANCES: usize = 128;

impl AppScheduler {
    pub(crate) fn view(&self, query: &AppsQuery, ledger: &Ledger, now: Time) -> AppsAnswer {
        let instances: Vec<InstanceLease> = ledger.instances().collect();
        let placement = InstancePlacement::new(&self.workers, ledger.apps(), &instances, now);
        let is_asked = |name: &AppName| query.name.iter().all(|it| it == name) && Some(name) > query.after.as_ref();
        let view = |(name, record): (&AppName, &AppRecord)| {
            let instances = || instances.iter().filter(|instance| instance.app == *name);
            let mut views: Vec<InstanceView> =
                instances().map(|instance| self.instance_view(instance, record, now)).collect();
            let wanted = record.copies;
            let revision = record.current.number;
            let updating = record.fallback.is_some();
            let obstacle = |old: Option<&InstanceLease>| {
                let replaces = old.map(|instance| instance.fence);
                placement.obstacle(PlacementRequest {
                    app: name,
                    spec: &record.current.spec,
                    replaces,
                    stops_first: true,
                })
            };
            for index in
                (0..wanted).filter(|index| !instances().any(|it| it.index == *index && it.revision == revision))
            {
                let old = instances().find(|instance| instance.index == index);
                let report = InstanceReport { reason: obstacle(old), ..InstanceReport::default() };
                // An instance that is merely waiting for its turn to be updated needs no extra row.
                if old.is_some() && report.reason.is_none() {
                    continue;
                }
                views.push(InstanceView { index, revision, worker: None, report });
            }
            views.sort_by_key(|view| (view.index, view.report.fence));
            let is_good = |it: &InstanceView| it.report.state == InstanceState::Ready && it.revision == revision;
            let counts = [views.len(), ledger.apps().ready(name).len()];
            let settled = !record.stopped && !updating && counts == [wanted as usize; 2] && views.iter().all(is_good);
            views.truncate(MAX_SHOWN_INSTANCES);
            AppView {
                name: name.clone(),
                copies: wanted,
                revision,
                updating,
                settled,
                note: record.note.clone(),
                warning: self.warning(&instances().collect::<Vec<_>>()).filter(|_| wanted > 1),
                instances: views,
            }
        };
        let records = ledger.apps().records.iter().filter(|(name, _)| is_asked(name));
        AppsAnswer { services: records.map(view).collect(), more: false }
    }

    fn instance_view(&self, instance: &InstanceLease, record: &AppRecord, now: Time) -> InstanceView {
        let worker = self.workers.get(&instance.holder);
        let reported = self.report_of(instance).cloned();
        let mut report =
            reported.unwrap_or(InstanceReport { state: InstanceState::Starting, ..InstanceReport::default() });
        report.fence = instance.fence;
        let moves = match self.lapsed.contains(&instance.fence) {
            true => {
                "the instance may still be running, and will be replaced when another worker is available".to_owned()
            }
            false => format!("the instance will be moved after {} s without contact", Seconds(instance.ttl)),
        };
        match worker {
            None => {
                (report.state, report.reason) =
                    (InstanceState::Unknown, Some(format!("its worker has not reported on it yet; {moves}")))
            }
            Some(worker) if worker.silent_at <= now => {
                let reason = format!("no contact with its worker; {moves}");
                report.state = InstanceState::Unknown;
                report.reason = Some(reason);
            }
            Some(_) if self.retiring.contains_key(&instance.fence) => report.state = InstanceState::Stopping,
            Some(worker) => {
                let leaves = worker.reason_to_leave(&record.current.spec);
                let waits = leaves.map(|why| format!("waiting for another worker, because this one {why}"));
                report.reason = waits.or(report.reason);
            }
        }
        let name =
            worker.map_or_else(|| instance.worker().chars().take(8).collect(), |worker| worker.sync.name.clone());
        InstanceView { index: instance.index, revision: instance.revision, worker: Some(name), report }
    }

    /// Warns if the instances of several indexes are all on one machine.
    fn warning(&self, instances: &[&InstanceLease]) -> Option<String> {
        let machine = |instance: &InstanceLease| self.workers.get(&instance.holder).map(|worker| worker.machine());
        let first = instances.first()?;
        let name = &self.workers.get(&first.holder)?.sync.name;
        let is_shared = instances.iter().any(|it| it.index != first.index)
            && instances.iter().all(|it| machine(it) == machine(first));
        is_shared
            .then(|| format!("all instances are on one machine ({name}), so the app goes down if that machine fails"))
    }
}
