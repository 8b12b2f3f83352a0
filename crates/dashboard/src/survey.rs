//! A *survey* polls one master for the dashboard's slowly changing data: batches, queues, jobs that cannot start, its
//! quorum, disk and credentials.
//!
//! Like a polling round of the collector, a survey is a chain of requests. It runs separately, so that a slow answer
//! never makes a master appear unresponsive. Apps and shared values are only requested from the local node, because the
//! answer about apps waits for a majority and would delay the heartbeats on a link to another master.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_wire::apps::{AppView, AppsQuery};
use mutirao_wire::cause::Cause;
use mutirao_wire::doctor::{DiskAnswer, DiskQuery};
use mutirao_wire::expiry::{CredentialLifetime, ExpiryQuery};
use mutirao_wire::guests::{GuestsAnswer, GuestsQuery};
use mutirao_wire::shared::{KeyPage, Keys, RUN_PREFIX, Read, SCHEDULE_PREFIX, TAG_PREFIX, Version};
use mutirao_wire::{
    BatchView, Body, DRAIN_PREFIX, ElectAnswer, FailingQuery, FailingWorker, JobRecord, JobStatus, NamesQuery,
    QueueView, RecordsQuery, ServiceName, StatsAnswer,
};
use serde_json::Value;

use super::collector::{MAX_LISTED, append};

/// The minimum time between surveys. Polling rounds begin every second, so 1.5 s gives one survey for every two rounds.
const SURVEY_INTERVAL: Duration = Duration::from_millis(1500);

/// A job counts as stuck only after this time, because until then its worker may simply not have connected yet.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The maximum number of services whose oldest waiting jobs are checked.
const MAX_PROBED: usize = 8;

/// Larger shared values are skipped, because this program's own records are never that large.
const MAX_RECORD_BYTES: u64 = 4096;

/// The results of one survey.
#[derive(Default)]
pub(super) struct SurveyFindings {
    pub(super) batches: Vec<BatchView>,
    pub(super) queues: Vec<QueueView>,
    /// For each service, the oldest job that no worker could run even if it were free.
    pub(super) stuck: Vec<JobRecord>,
    pub(super) group: Option<ElectAnswer>,
    pub(super) disk: Option<DiskAnswer>,
    pub(super) guests: Option<GuestsAnswer>,
    pub(super) failing: Vec<FailingWorker>,
    pub(super) credentials: Vec<CredentialLifetime>,
    /// The group's apps, as last reported. They can only be queried while the group has a quorum.
    pub(super) apps: Option<Vec<AppView>>,
    /// The shared values about schedules, tags and drained members, by key.
    pub(super) records: BTreeMap<String, (Version, Value)>,
}

#[derive(Default)]
pub(super) struct MasterSurvey {
    /// The results of the last complete survey.
    pub(super) findings: SurveyFindings,
    partial: SurveyFindings,
    /// The remaining requests. The first one is awaiting its answer.
    requests: VecDeque<Body>,
    is_own: bool,
    due: Duration,
}

impl MasterSurvey {
    /// Starts a survey if one is due, and returns its first request.
    pub(super) fn begin(&mut self, is_own: bool, now: Duration) -> Option<Body> {
        // A due time more than one interval ahead means that the wall clock was set back, so do not wait for it.
        if !self.is_idle() || (now < self.due && self.due <= now + SURVEY_INTERVAL) {
            return None;
        }
        self.due = now + SURVEY_INTERVAL;
        self.is_own = is_own;
        self.requests.extend([
            Body::Batches(Box::default()),
            Body::Queues(Box::default()),
            Body::Stats,
            Body::Failing(Box::new(FailingQuery { failing: true })),
            // Only the neighbours are needed, so request a page that starts after all guests.
            Body::Guests(Box::new(GuestsQuery { from: u32::MAX.into(), ..GuestsQuery::RUNNING })),
            Body::Disk(Box::new(DiskQuery { disk: true })),
            Body::Expiry(Box::new(ExpiryQuery { expiry: true, own: Vec::new() })),
        ]);
        if is_own {
            self.requests
                .extend([DRAIN_PREFIX, RUN_PREFIX, SCHEDULE_PREFIX, TAG_PREFIX].map(|prefix| keys(prefix, None)));
        }
        self.requests.push_back(Body::ElectQuestion);
        self.next_request()
    }

    /// Handles the answer to the last request, and returns the next request. If `answer` is `None`, the survey is
    /// abandoned.
    pub(super) fn on_answer(&mut self, answer: Option<Body>) -> Option<Body> {
        let request = self.requests.pop_front()?;
        let Some(answer) = answer else {
            *self = MasterSurvey { findings: std::mem::take(&mut self.findings), ..MasterSurvey::default() };
            return None;
        };
        self.record_answer(request, answer);
        self.next_request()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    fn next_request(&mut self) -> Option<Body> {
        if self.requests.is_empty() {
            let last = std::mem::replace(&mut self.findings, std::mem::take(&mut self.partial));
            self.findings.apps = self.findings.apps.take().or(last.apps);
        }
        self.requests.front().cloned()
    }

    fn record_answer(&mut self, request: Body, answer: Body) {
        let found = &mut self.partial;
        let after = |name: &ServiceName| Box::new(NamesQuery { name: None, after: Some(name.clone()) });
        let apps = |after| Body::Apps(Box::new(AppsQuery { name: None, after }));
        match (request, answer) {
            (_, Body::BatchesAnswer(page)) => {
                let last = append(&mut found.batches, page.batches, page.more);
                self.requests.extend(last.map(|last| Body::Batches(after(&last.name))));
            }
            (_, Body::QueuesAnswer(page)) => {
                let last = append(&mut found.queues, page.queues, page.more);
                self.requests.extend(last.map(|last| Body::Queues(after(&last.name))));
            }
            (_, Body::FailingAnswer(answer)) => found.failing = answer.workers,
            (Body::Stats, Body::StatsAnswer(stats)) => self.requests.extend(probes(*stats)),
            (_, Body::RecordsAnswer(page)) => found.stuck.extend(page.jobs.into_iter().find(is_stuck)),
            (_, Body::GuestsAnswer(answer)) => found.guests = Some(*answer),
            (_, Body::DiskAnswer(disk)) => found.disk = Some(*disk),
            (_, Body::ExpiryAnswer(answer)) => found.credentials = answer.credentials,
            (_, Body::ElectAnswer(group)) => {
                // Ask for the apps only if the group has a quorum and a leader. Otherwise the request could make the
                // master create a group of its own, and monitoring must have no side effects.
                let may_ask = self.is_own && group.quorum && group.leader.is_some();
                if may_ask {
                    self.requests.push_back(apps(None));
                }
                found.group = Some(*group);
            }
            (_, Body::AppsAnswer(page)) => {
                let last = append(found.apps.get_or_insert_default(), page.services, page.more);
                self.requests.extend(last.map(|last| apps(Some(last.name.clone()))));
            }
            (Body::Keys(query), Body::KeysAnswer(page)) => self.record_keys(&query.prefix, *page),
            (_, Body::ReadAnswer(entry)) if entry.key.starts_with(TAG_PREFIX) => {
                let tag = String::from_utf8_lossy(&entry.value.unwrap_or_default()).into();
                found.records.insert(entry.key, (entry.version, tag));
            }
            (_, Body::ReadAnswer(entry)) => {
                let mut record: Value = entry.value.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
                // Keep the previous result while the next run is in progress, so that a failing schedule is still shown
                // as failing.
                if let (Some(fields), Some((_, last))) = (record.as_object_mut(), self.findings.records.get(&entry.key))
                    && fields.get("RESULT") == Some(&Value::Null)
                {
                    fields.insert("RESULT".to_owned(), last["RESULT"].clone());
                }
                found.records.insert(entry.key, (entry.version, record));
            }
            _ => {}
        }
    }

    /// Reuses the cached records whose version is unchanged, and requests the others.
    fn record_keys(&mut self, prefix: &str, page: KeyPage) {
        let has_capacity = self.partial.records.len() + self.requests.len() < MAX_LISTED;
        let last = page.keys.last().filter(|_| page.more && has_capacity);
        self.requests.extend(last.map(|last| keys(prefix, Some(last.key.clone()))));
        for entry in page.keys.into_iter().filter(|entry| entry.size <= MAX_RECORD_BYTES) {
            match self.findings.records.get(&entry.key).filter(|(version, _)| *version == entry.version) {
                Some(record) => _ = self.partial.records.insert(entry.key, record.clone()),
                None => self.requests.push_back(Body::Read(Box::new(Read { key: entry.key, offset: 0, whole: true }))),
            }
        }
    }
}

fn keys(prefix: &str, after: Option<String>) -> Body {
    Body::Keys(Box::new(Keys { prefix: prefix.to_owned(), after }))
}

/// Builds the requests for each service's oldest waiting jobs, starting with the services that have the fewest running.
fn probes(mut stats: StatsAnswer) -> impl Iterator<Item = Body> {
    stats.services.retain(|service| service.waiting > 0 && stats.oldest >= Some(STUCK_AFTER));
    stats.services.sort_by_key(|service| service.running);
    stats.services.into_iter().filter_map(|service| ServiceName::new(service.name)).take(MAX_PROBED).map(|name| {
        let status = Some(JobStatus::Queued);
        Body::Records(Box::new(RecordsQuery { status, service: Some(name), ..RecordsQuery::default() }))
    })
}

fn is_stuck(job: &JobRecord) -> bool {
    let codes = &job.codes;
    let is_unoffered = codes.cause() == Cause::NotOffered && !codes.help.contains(&Cause::MayBorrow);
    // A job that fits no local worker is not stuck if a lender is merely busy, because that lender may have a worker
    // that fits.
    let is_unfit = codes.cause().is_unplaceable() && !codes.help.contains(&Cause::Busy);
    (is_unoffered || is_unfit) && job.view.age >= Some(STUCK_AFTER)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_busy_lender_counts_only_for_a_service_that_somebody_offers() {
        let is_stuck_with = |cause: &str, help: &[&str]| {
            let job = json!({"PRIORITY": 4, "JOB_ID": "a-1-0", "STATUS": "QUEUED", "AGE_MS": 9000, "CAUSE": cause, "HELP": help});
            let page = json!({"TASK": "RECORDS", "RESPONSE": "OK", "JOBS": [job]});
            let Body::RecordsAnswer(answer) = mutirao_wire::decode(page.to_string().as_bytes()).unwrap().body else {
                panic!("no answer about a job")
            };
            is_stuck(&answer.jobs[0])
        };
        assert!(is_stuck_with("NOT_OFFERED", &["BUSY"]));
        assert!(!is_stuck_with("NEEDS_UNMET", &["MAY_BORROW", "BUSY"]));
    }
}
