//! Writes the usage help for the job tasks.

use super::object::ObjectWriter;
use crate::JobTask;

/// Returns a task's usage text and an example request.
fn usage(task: JobTask) -> (&'static str, &'static str) {
    match task {
        JobTask::Submit => (
            "SUBMIT gives a job to this master: SERVICE and METHOD say what, PARAMS with what; PRIORITY, DELAY_MS, \
             TIMEOUT_MS, ATTEMPTS, KEY, WAIT_MS, OUTPUT and FOLLOW may be added.",
            r#"{"TASK":"SUBMIT","SERVICE":"sleep.run","PARAMS":{"ms":100},"WAIT_MS":5000}"#,
        ),
        JobTask::Result => (
            "RESULT tells what became of the job with a JOB_ID or a KEY; WAIT_MS makes it wait for the end, and OUTPUT \
             shows what the work prints until then.",
            r#"{"TASK":"RESULT","JOB_ID":"3fa9c1d2-7-42","WAIT_MS":5000}"#,
        ),
        JobTask::Cancel => (
            "CANCEL ends the job with a JOB_ID or a KEY, and stops it where it runs.",
            r#"{"TASK":"CANCEL","JOB_ID":"3fa9c1d2-7-42"}"#,
        ),
        JobTask::Bury => (
            "BURY puts the job with a JOB_ID or a KEY, which waits, aside until it is retried.",
            r#"{"TASK":"BURY","JOB_ID":"3fa9c1d2-7-42"}"#,
        ),
        JobTask::Kick => (
            "KICK queues the BURIED or NOK job with a JOB_ID or a KEY again.",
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
