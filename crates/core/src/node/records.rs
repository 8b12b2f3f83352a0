//! Answers the listing requests JOBS, RECORDS, BATCHES, QUEUES and TIMELINE. Also loads queue weights and limits from
//! the shared key-value store.

use std::ops::Bound;

use mutirao_state_machine::QueueConfig;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::timeline::TimelineQuery;
use mutirao_wire::{
    Body, ErrorAnswer, ErrorCode, JobId, JobsAnswer, JobsQuery, RecordsAnswer, RecordsQuery, SHARE_PREFIX, ServerId,
    ServiceName, Share, quote,
};

use super::subjects::{JobHandler, WaitExplainer};

impl JobHandler<'_> {
    pub(super) fn on_records_request(&mut self, reply: &Reply, request: &Body, now: Time) {
        let after = match request {
            Body::Records(query) => query.after.as_ref(),
            Body::Batch(query) => query.after.as_ref(),
            _ => None,
        };
        if let Some(error) = self.cursor_error(request.task(), after) {
            return self.outbox.reply_error(reply, error);
        }
        let answer = match request {
            Body::Records(query) => Body::RecordsAnswer(Box::new(self.records(query, now))),
            Body::Batches(query) => Body::BatchesAnswer(Box::new(self.queue.list_batches(query, now))),
            Body::Batch(query) => Body::BatchAnswer(Box::new(self.queue.batch(query))),
            Body::Queues(query) => Body::QueuesAnswer(Box::new(self.queue.shares().list(query, |_, _| true))),
            _ => unreachable!("only requests for records are routed here"),
        };
        self.outbox.reply(reply, answer);
    }

    /// The error for an `AFTER` cursor that is not one of this master's job ids.
    fn cursor_error(&self, task: &str, after: Option<&JobId>) -> Option<ErrorAnswer> {
        let after = quote(after.filter(|after| !self.queue.is_local_id(after))?.as_str(), 80);
        let detail = format!("`AFTER` is `{after}`; expected the JOB_ID of a job of this master");
        Some(ErrorAnswer::new(task, ErrorCode::BadField, detail))
    }

    fn records(&self, query: &RecordsQuery, now: Time) -> RecordsAnswer {
        let name_of = |worker: &ServerId| self.history.known_name(worker);
        let mut page = self.queue.report().records(query, &name_of, now);
        for record in &mut page.jobs {
            let number = self.queue.number(&record.view.job_id);
            if let Some((codes, why)) = number.and_then(|number| self.waits().why_queued(number)) {
                record.codes = codes;
                record.view.reason = Some(why);
            }
        }
        page
    }

    /// Answers TIMELINE.
    pub(super) fn timeline(&mut self, reply: &Reply, query: &TimelineQuery, now: Time) {
        let name_of = |worker: &ServerId| self.history.known_name(worker);
        let answer = self.queue.report().timeline(query, &name_of, now);
        self.outbox.reply(reply, Body::TimelineAnswer(Box::new(answer)));
    }

    /// Answers JOBS.
    pub(super) fn list_jobs(&mut self, reply: &Reply, query: &JobsQuery, now: Time) {
        if let Some(error) = self.cursor_error("JOBS", query.after.as_ref()) {
            return self.outbox.reply_error(reply, error);
        }
        let answer = jobs_answer(&self.waits(), &self.own.config.queue, None, query, now);
        self.outbox.reply(reply, Body::JobsAnswer(Box::new(answer)));
    }

    /// Passes the weights and limits of named queues from the shared values to the job queue, ignoring invalid ones.
    /// Call it whenever the shared values have changed.
    pub(super) fn read_shares(&mut self) {
        let Some(values) = &self.values else { return };
        let records = values.table().live().range::<str, _>((Bound::Included(SHARE_PREFIX), Bound::Unbounded));
        let records = records.map_while(|(key, record)| Some((key.strip_prefix(SHARE_PREFIX)?, record)));
        let shares = records
            .take(MAX_SHARES)
            .filter_map(|(name, record)| Some((ServiceName::new(name)?, Share::parse(record.value.as_ref()?)?)));
        self.queue.set_shares(shares);
        self.assignments.may_assign = true;
    }
}

/// Builds the answer to JOBS, optionally listing only one owner's jobs.
pub(super) fn jobs_answer(
    waits: &WaitExplainer<'_>,
    config: &QueueConfig,
    owner: Option<&str>,
    query: &JobsQuery,
    now: Time,
) -> JobsAnswer {
    let queue = waits.queue;
    let (jobs, more) = if query.list {
        let (mut jobs, more) = queue.report().list_for_owner(owner, query, now);
        for job in &mut jobs {
            if let Some((_, why)) = queue.number(&job.job_id).and_then(|number| waits.why_queued(number)) {
                job.reason = Some(why);
            }
        }
        (Some(jobs), more)
    } else {
        (None, false)
    };
    JobsAnswer {
        counts: queue.jobs().listed_counts(),
        bytes: queue.jobs().bytes(),
        oldest: queue.oldest_queued(now),
        max_jobs: config.max_jobs,
        max_bytes: config.max_bytes,
        durability: config.durability,
        disk: queue.disk().problem(now),
        jobs,
        more,
    }
}

/// The maximum number of queues with their own weight or limit.
const MAX_SHARES: usize = 1000;
