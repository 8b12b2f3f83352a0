//! Adds summaries of the apps, tags, schedules, batches and queues to a [`ClusterState`]. The dashboard page fetches
//! the details itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_conventions::batch_names::{full_name, short_name};
use mutirao_wire::apps::{AppView, InstanceState, InstanceView, UNPLACED};
use mutirao_wire::log_text::before;
use mutirao_wire::shared::{RUN_PREFIX, SCHEDULE_PREFIX, TAG_PREFIX};
use mutirao_wire::{DEFAULT_QUEUE, JobCounts, MAX_NAME_BYTES, Share, quote};

use super::survey::SurveyFindings;
use super::{AppOverview, BatchOverview, ClusterState, JobsOverview, QueueOverview, ScheduleOverview};

/// The maximum number of apps, schedules, batches or queues in a state.
const MAX_SHOWN: usize = 100;

/// A finished batch older than this is omitted, and its failures no longer raise an alert.
const RECENT: Duration = Duration::from_secs(24 * 3600);

/// How long a repeatedly failing instance must stay ready to count as recovered.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);

/// A schedule whose next run is overdue by this many seconds is considered abandoned.
const OVERDUE: u64 = 60;

const MAX_CHARS: usize = 120;

/// Adds the group's apps, tags and schedules from this node's own survey.
pub(super) fn add_group(state: &mut ClusterState, own: &SurveyFindings) {
    for app in own.apps.iter().flatten().take(MAX_SHOWN) {
        let ready =
            app.instances.iter().filter(|it| it.report.state == InstanceState::Ready && !is_crash_looping(it)).count();
        let summary = AppOverview {
            wanted: app.copies,
            ready,
            crashes: app.instances.iter().any(is_crash_looping),
            problem: problem_of(app),
        };
        state.apps.insert(app.name.to_string(), summary);
        for name in app.instances.iter().filter_map(|instance| instance.worker.as_ref()) {
            // An instance identifies its worker only by name. If several workers have that name, credit the instance to
            // the one with the fewest instances.
            let namesakes = state.workers.values_mut().filter(|worker| worker.name == *name);
            if let Some(worker) = namesakes.min_by_key(|worker| worker.instances) {
                worker.instances += 1;
            }
        }
    }
    let tag_of = |id: &str| Some(quote(own.records.get(&format!("{TAG_PREFIX}{id}"))?.1.as_str()?, MAX_NAME_BYTES));
    state.masters.values_mut().for_each(|master| master.tag = tag_of(&master.id));
    state.workers.values_mut().for_each(|worker| worker.tag = tag_of(&worker.id));
    let plans = own.records.iter().filter_map(|(key, (_, plan))| Some((key.strip_prefix(SCHEDULE_PREFIX)?, plan)));
    for (name, plan) in plans.take(MAX_SHOWN) {
        let Some(when) = plan["SCHEDULE"].as_str() else { continue };
        let run = own.records.get(&format!("{RUN_PREFIX}{name}")).map(|(_, run)| run);
        let is_running = run.is_some_and(|run| run["DURATION_MS"].is_null());
        let schedule = ScheduleOverview {
            when: quote(when, MAX_CHARS),
            next: plan["NEXT_RUN"].as_u64().filter(|next| is_running || next.saturating_add(OVERDUE) > state.now),
            result: quote(run.and_then(|run| run["RESULT"].as_str()).unwrap_or_default(), MAX_CHARS),
        };
        state.schedules.insert(name.to_owned(), schedule);
    }
}

fn is_crash_looping(InstanceView { report, .. }: &InstanceView) -> bool {
    let has_recovered = report.state == InstanceState::Ready && report.age >= RECOVERED_AFTER;
    report.failures >= 2 && !has_recovered && report.state != InstanceState::Unknown
}

fn problem_of(app: &AppView) -> String {
    let crashing = app.instances.iter().find(|it| is_crash_looping(it)).map(|it| ("keeps crashing", it));
    let is_unplaced = |it: &&InstanceView| it.worker.is_none() && it.report.reason.is_some();
    let unplaced = || app.instances.iter().find(is_unplaced).map(|it| ("is waiting for a worker", it));
    match crashing.or_else(unplaced).map(|(what, instance)| (what, &instance.report.reason)) {
        Some((what, Some(reason))) => format!("{what}: {}", quote(cause_in(reason), MAX_CHARS)),
        Some((what, None)) => what.to_owned(),
        None => String::new(),
    }
}

/// Extracts the cause from an instance's reason text, dropping the advice that follows it.
fn cause_in(reason: &str) -> &str {
    before(reason.trim_start_matches(UNPLACED), "; ")
}

/// Adds up the batches and queues of these masters.
pub(super) fn add_jobs<'a>(state: &mut ClusterState, is_lab: bool, masters: impl Iterator<Item = &'a SurveyFindings>) {
    let mut batches: BTreeMap<String, (Duration, BatchOverview)> = BTreeMap::new();
    let mut queues: BTreeMap<String, QueueOverview> = BTreeMap::new();
    let masters = Vec::from_iter(masters);
    let views = masters.iter().flat_map(|findings| &findings.batches);
    let shared_names = BTreeSet::from_iter(views.filter_map(|view| short_name(view.owners.first()?, &view.name)));
    for findings in masters {
        for view in &findings.batches {
            // If several users have a batch of this name, qualify it with the owner. A bare name would be ambiguous,
            // because all viewers get the same state.
            let full = match view.owners.first() {
                Some(owner) if is_lab && shared_names.contains(&view.name) => full_name(owner, &view.name),
                _ => None,
            };
            let (age, batch) = batches.entry(full.as_ref().unwrap_or(&view.name).to_string()).or_default();
            *age = view.age.max(*age);
            batch.done = batch.done.saturating_add(view.counts.ok);
            batch.work = batch.work.saturating_add(view.work.as_millis() as u64);
            add_counts(&mut batch.jobs, &view.counts);
        }
        for view in &findings.queues {
            let name = view.name.as_str();
            // Each batch implies a queue of the same name, which is worth showing only if it was configured.
            let is_implied = name == DEFAULT_QUEUE || batches.contains_key(name) || shared_names.contains(&view.name);
            let is_open = view.counts.queued > 0 || view.counts.delayed > 0 || view.counts.running > 0;
            if view.share != Share::default() || (is_open && !is_implied) {
                let queue = queues.entry(name.to_owned()).or_default();
                queue.limit = view.share.limit;
                add_counts(&mut queue.jobs, &view.counts);
            }
        }
    }
    let mut batches: Vec<_> = batches.into_iter().collect();
    batches.retain(|(_, (age, batch))| batch.jobs.is_open() || (batch.jobs.failed > 0 && *age < RECENT));
    batches.sort_by_key(|(_, (age, _))| *age);
    state.batches = batches.into_iter().take(MAX_SHOWN).map(|(name, (_, batch))| (name, batch)).collect();
    let mut queues: Vec<_> = queues.into_iter().collect();
    queues.sort_by_key(|(_, queue)| Reverse(queue.jobs.waiting));
    state.queues = queues.into_iter().take(MAX_SHOWN).collect();
}

fn add_counts(jobs: &mut JobsOverview, counts: &JobCounts) {
    jobs.waiting = jobs.waiting.saturating_add(counts.queued).saturating_add(counts.delayed);
    jobs.running = jobs.running.saturating_add(counts.running);
    jobs.failed = jobs.failed.saturating_add(counts.nok).saturating_add(counts.buried);
}

#[cfg(test)]
mod tests {
    use super::cause_in;

    #[test]
    fn the_problem_of_an_app_names_only_the_cause() {
        assert_eq!(
            cause_in("no worker takes it: b1 lacks a GPU; `node member ls` shows what it has"),
            "b1 lacks a GPU"
        );
        assert_eq!(cause_in("exit code 1"), "exit code 1");
    }
}
