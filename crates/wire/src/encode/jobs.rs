//! Writes the usage help for the job tasks.

use super::object::ObjectWriter;
use crate::JobTask;

/// Returns a task's usage text and an example request.
fn usage(task: JobTask) -> (&'static str, &'static str) {
    match task {
        JobTask::Submit => (
            "SUBMIT queues a job on this master, which runs METHOD of SERVICE with PARAMS; PRIORITY, DELAY_MS, \
             TIMEOUT_MS, ATTEMPTS, KEY, WAIT_MS, OUTPUT and FOLLOW may be added.",
            r#"{"TASK":"SUBMIT","SERVICE":"sleep.run","PARAMS":{"ms":100},"WAIT_MS":5000}"#,
        ),
        JobTask::Result => (
            "RESULT returns the state of the job with this JOB_ID or KEY; WAIT_MS waits for it to finish, and OUTPUT \
             shows what it prints meanwhile.",
            r#"{"TASK":"RESULT","JOB_ID":"3fa9c1d2-7-42","WAIT_MS":5000}"#,
        ),
        JobTask::Cancel => (
            "CANCEL cancels the job with this JOB_ID or KEY, and stops it if it is running.",
            r#"{"TASK":"CANCEL","JOB_ID":"3fa9c1d2-7-42"}"#,
        ),
        JobTask::Bury => (
            "BURY sets aside the waiting job with this JOB_ID or KEY until it is retried.",
            r#"{"TASK":"BURY","JOB_ID":"3fa9c1d2-7-42"}"#,
        ),
        JobTask::Kick => (
            "KICK retries the failed (NOK or BURIED) job with this JOB_ID or KEY.",
            r#"{"TASK":"KICK","JOB_ID":"3fa9c1d2-7-42"}"#,
        ),
    }
}

impl<'o> ObjectWriter<'o> {
    pub(super) fn usage(self, task: JobTask) -> ObjectWriter<'o> {
        let (usage, example) = usage(task);
        self.text("USAGE", usage).text("EXAMPLE", example)
    }
}
