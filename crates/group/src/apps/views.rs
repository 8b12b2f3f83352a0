//! What a leader tells users about the apps: why each instance is in its state.

use mutirao_sorted::Order;
use mutirao_wire::apps::{AppRecord, AppView, AppsAnswer, AppsQuery, InstanceReport, InstanceState, InstanceView};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{AppName, literal};

use super::placement::{Placement, Wish};
use super::scheduler::Scheduler;
use crate::ledger::{Instance, Ledger};

/// The most instances that are shown of an app, so that it fits into a line.
const SHOWN: usize = 128;

impl Scheduler {
    pub(crate) fn view(&self, query: &AppsQuery, ledger: &Ledger, now: Time) -> AppsAnswer {
        let instances: Vec<Instance> = ledger.instances().collect();
        let placement = Placement::new(&self.workers, ledger.apps(), &instances, now);
        let is_asked = |name: &AppName| query.name.iter().all(|it| it == name) && Some(name) > query.after.as_ref();
        let view = |(name, record): (&AppName, &AppRecord)| {
            let instances = || instances.iter().filter(|instance| instance.app == *name);
            let mut views: Vec<InstanceView> =
                instances().map(|instance| self.instance_view(instance, record, now)).collect();
            let copies = record.copies;
            let revision = record.current.number;
            let updating = record.fallback.is_some();
            let obstacle = |old: Option<&Instance>| {
                let replaces = old.map(|instance| instance.fence);
                placement.obstacle(Wish { app: name, spec: &record.current.spec, replaces, stops_first: true })
            };
            for index in
                (0..copies).filter(|index| !instances().any(|it| it.index == *index && it.revision == revision))
            {
                let old = instances().find(|instance| instance.index == index);
                let report = literal!(InstanceReport { reason: obstacle(old), ..InstanceReport::default() });
                // An update that only waits for its turn needs no line of its own.
                if old.is_some() && report.reason.is_none() {
                    continue;
                }
                views.push(literal!(InstanceView { index, revision, worker: None, report }));
            }
            views.order_by_key(|view| (view.index, view.report.fence));
            let is_good = |it: &InstanceView| it.report.state == InstanceState::Ready && it.revision == revision;
            let counts = [views.len(), ledger.apps().ready(name).len()];
            let settled = !record.stopped && !updating && counts == [copies as usize; 2] && views.iter().all(is_good);
            views.truncate(SHOWN);
            literal!(AppView {
                name: name.clone(),
                copies,
                revision,
                updating,
                settled,
                note: record.note.clone(),
                warning: self.warning(&instances().collect::<Vec<_>>()).filter(|_| copies > 1),
                instances: views,
            })
        };
        let records = ledger.apps().records.iter().filter(|(name, _)| is_asked(name));
        literal!(AppsAnswer { services: records.map(view).collect(), more: false })
    }

    fn instance_view(&self, instance: &Instance, record: &AppRecord, now: Time) -> InstanceView {
        let worker = self.workers.get(&instance.holder);
        let said = self.report_of(instance).cloned();
        let mut report =
            said.unwrap_or(literal!(InstanceReport { state: InstanceState::Starting, ..InstanceReport::default() }));
        report.fence = instance.fence;
        let moves = match self.lapsed.contains(&instance.fence) {
            true => "it may still run there, and is replaced as soon as another worker can take it".to_owned(),
            false => format!("it moves after {} s of silence", Seconds(instance.ttl)),
        };
        match worker {
            None => (report.state, report.reason) = (InstanceState::Unknown, Some(format!("no report yet; {moves}"))),
            Some(worker) if worker.silent_at <= now => {
                let reason = format!("no contact with its worker; {moves}");
                report.state = InstanceState::Unknown;
                report.reason = Some(reason);
            }
            Some(_) if self.retiring.contains_key(&instance.fence) => report.state = InstanceState::Stopping,
            Some(worker) => {
                let leaves = worker.reason_to_leave(&record.current.spec);
                let waits = leaves.map(|why| format!("it waits for another worker: this one {why}"));
                report.reason = waits.or(report.reason);
            }
        }
        let name =
            worker.map_or_else(|| instance.worker().chars().take(8).collect(), |worker| worker.said.name.clone());
        literal!(InstanceView { index: instance.index, revision: instance.revision, worker: Some(name), report })
    }

    /// Warns if the instances of several indexes are all on one machine.
    fn warning(&self, instances: &[&Instance]) -> Option<String> {
        let machine = |instance: &Instance| self.workers.get(&instance.holder).map(|worker| worker.machine());
        let first = instances.first()?;
        let name = &self.workers.get(&first.holder)?.said.name;
        let is_shared = instances.iter().any(|it| it.index != first.index)
            && instances.iter().all(|it| machine(it) == machine(first));
        is_shared.then(|| format!("all instances are on one machine, that of {name}; if it fails, none is left"))
    }
}
