//! The table of the options that a user can give to a job.
//!
//! The command line, job files, `retry`, a job's identity and the Python package's `_options.py` are all derived from
//! it.
//!
//! # Adding an option
//!
//! Each option is a row of `JOB_OPTIONS`. The row gives its key, flag, part in a job's identity, type and range, help
//! and Python keyword:
//!
//! ```text
//! option("NICE", "nice", Appended, Count(1, 19, |job, level| job.options.nice = Some(level)))
//!     .help("LEVEL", "Run the command at this niceness")
//!     .python("nice"),
//! ```
//!
//! `submit`, `each`, job files and Python's `Client` then accept it. `Appended` adds `NICE=5` to the identity and to
//! the key of an interrupted run, but only if the option is given. `Ignored` leaves it out. The `Frozen` texts must
//! never change. Besides its row and the code that acts on it, a plain option needs these changes:
//!
//! | file | change |
//! |---|---|
//! | `job_options.rs` | the field of `JobOptions`, which is not written while it is absent |
//! | `runtime/access/users.rs` | list the field as ignored, unless it names something that belongs to a user |
//! | `python/mutirao/_executor.py` | the keyword, its description, and its entry in `optional` |
//! | `docs/protocol/batches.md` | the key in both tables of the fields of SUBMIT |
//! | `_options.py`, the command reference | run `MUTIRAO_WRITE_COMMANDS=1 cargo test --lib commands_page` |
//!
//! If a third-party worker must not run the job without the option, add it to `is_plain_job` in `needs.rs`, or to
//! `ImpliedNeeds` if the worker must report support for it. To let `retry` change an option, add `.retry(HELP)` to its
//! row, and its key to `RetryOptions` and `Revision`.

use std::mem::take;
use std::time::Duration;

use IdentityPart::{Appended, Frozen};
use OptionKind::{Batch, Count, Dependency, List, Name, Paths, Size, Switch, Time};

use crate::declaration::declare::FieldValue;
use crate::{
    InvalidInput, JobOptions, Json, MAX_ATTEMPTS, MAX_DELAY, MAX_JOB_TIME, MAX_PRIORITY, MAX_SLOTS, ServiceName,
    Submission,
};

/// All options, in the order in which messages list the keys of a job file. New ones go at the end.
#[rustfmt::skip]
pub static JOB_OPTIONS: &[JobOption] = &[
    option("PRIORITY", "priority", Frozen,
        Count(0, MAX_PRIORITY as u32, |job, level| job.submit.priority = level as u8))
        .help("0-9", "Priority from 0 to 9, highest first; each step is worth ten seconds of waiting [default: 4]"),
    option("DELAY_MS", "delay", Frozen, Time(0, MAX_DELAY, "0 to 30 days", |job, delay| job.submit.delay = delay))
        .help("SECONDS", "Delay the job's start by at least this long"),
    option("TIMEOUT_MS", "job-timeout", Frozen,
        Time(1, MAX_JOB_TIME, "1 ms to 365 days, or none", |job, limit| job.submit.timeout = Some(limit)))
        .help("SECONDS", "Time limit per attempt, or none [default: the master's --job-timeout]")
        .retry("New time limit per attempt, or none")
        .python("timeout"),
    option("ATTEMPTS", "attempts", Frozen, Count(1, MAX_ATTEMPTS, |job, count| job.submit.attempts = Some(count)))
        .help("COUNT", "Maximum number of attempts [default: the master's --attempts]")
        .python("attempts"),
    option("BATCH", "batch", Frozen, Batch(|job, name| job.options.batch = Some(name)))
        .help("NAME", "Add the jobs to this batch; you can then follow, retry and collect them with `mutirao batch`")
        .python("batch"),
    option("QUEUE", "queue", Frozen, Name(|job, name| job.options.queue = Some(name)))
        .help("NAME", "Queue to submit to; queues share the workers [default: the batch, or else default]"),
    option("RETRY_ON_EXIT", "retry-on-exit", Frozen, Switch(|job, is_on| job.options.retry_on_exit = is_on))
        .help("", "Also retry when the job itself fails; for example on a non-zero exit code"),
    option("COPIES", "copies", Frozen, Count(1, 2, |job, count| job.options.copies = Some(count)))
        .help("COUNT", "Number of replicas, 1 or 2; a job is accepted once this many masters have stored it [default: \
            the master's --copies]"),
    option("LOCAL", "local", Frozen, Switch(|job, is_on| job.options.local = is_on))
        .help("", "Never run on borrowed workers; use only those of the master that accepts the job")
        .python("local"),
    option("SLOTS", "slots", Frozen,
        Count(1, MAX_SLOTS, |job, count| job.options.needs = take(&mut job.options.needs).with_slots(count)))
        .help("COUNT", "Slots to reserve per job, on one worker; passed to the job as JOB_SLOTS [default: 1]")
        .retry("New number of slots per job")
        .python("slots"),
    option("MEMORY", "memory", Frozen,
        Size(|job, bytes| job.options.needs = take(&mut job.options.needs).with_memory(bytes)))
        .help("SIZE", "Memory to reserve per job, such as 512M or 8G; a command that uses more is stopped")
        .retry("New memory reservation, such as 512M or 8G")
        .python("memory"),
    option("NEEDS", "needs", Frozen, List("gpu=1", set_named_needs))
        .help("NAME[=COUNT]", "Require a worker started with --has NAME; reserves one unit of a counted resource, or \
            COUNT; can be repeated")
        .python("needs"),
    option("AFTER", "after", Frozen, Dependency)
        .help("JOB|BATCH", "Start only after this job or batch has succeeded; its outputs become inputs of the new \
            jobs; can be repeated"),
    option("AFTER_ANY", "after-any", Frozen, Dependency)
        .help("JOB|BATCH", "Like --after, but the dependencies may fail; after/NAME.failed lists those that did not \
            succeed"),
    option("CHECKPOINT", "checkpoint", Frozen, Paths(|job, path| job.options.checkpoint = Some(path)))
        .help("PATH", "File or directory to checkpoint; saved when an attempt is stopped and at least every ten \
            minutes, and restored for the next attempt. The command then runs in its own directory. `mutirao each` \
            fills in placeholders; can be repeated")
        .python("checkpoint"),
    option("STOP_WITHIN_MS", "stop-within", Frozen,
        Time(100, Duration::from_secs(3600), "100 ms to 1 h", |job, time| job.options.stop_within = Some(time)))
        .help("SECONDS", "Time a command has to exit after SIGTERM; capped by the worker's --max-stop-within, normally \
            60 [default: 2, or 10 with --checkpoint]")
        .python("stop_within"),
    option("GPU_MEMORY", "gpu-memory", Frozen,
        Size(|job, size| job.options.needs = take(&mut job.options.needs).with_gpu_memory(size)))
        .help("SIZE", "Memory to reserve on a GPU, such as 10G; such jobs can share a GPU, while --needs gpu takes a \
            whole one. It is not enforced")
        .python("gpu_memory"),
    option("PREEMPTIBLE", "preemptible", Frozen, Switch(|job, is_on| job.options.preemptible = is_on))
        .help("", "Let waiting jobs preempt this one; it gives way to a user who is below their fair share, or to your \
            own job with a higher priority, and later runs again or resumes from its --checkpoint")
        .python("preemptible"),
];

/// A row of [`JOB_OPTIONS`].
#[derive(Clone, Copy)]
pub struct JobOption {
    /// The key in `SUBMIT` and in a job file.
    pub key: &'static str,
    /// The command-line option, without its dashes.
    pub flag: &'static str,
    pub identity: IdentityPart,
    pub kind: OptionKind,
    /// What the help calls the option's value. Empty for a switch.
    pub value_name: &'static str,
    pub help: &'static str,
    /// The help in `job retry` and `batch retry`, if they can change the option.
    pub retry_help: Option<&'static str>,
    /// The keyword of Python's `Executor`, if it has one.
    pub keyword: Option<&'static str>,
}

/// Stores an option's value in a job.
pub type Setter<T, Outcome = ()> = fn(&mut Submission, T) -> Outcome;

/// The type and range of an option's value, and where the value goes.
#[derive(Clone, Copy)]
pub enum OptionKind {
    /// A flag without a value. In a job file it is `true` or `false`.
    Switch(Setter<bool>),
    /// A whole number within these inclusive bounds.
    Count(u32, u32, Setter<u32>),
    /// A duration: the minimum in milliseconds, the maximum, and that range in words. If the maximum is
    /// [`MAX_JOB_TIME`], the command line also accepts `none` for it.
    Time(u64, Duration, &'static str, Setter<Duration>),
    /// An amount of memory in bytes, at least 1 MiB.
    Size(Setter<u64>),
    /// A name with the syntax of a service's name.
    Name(Setter<ServiceName>),
    /// A name that is not a subcommand of `batch`.
    Batch(Setter<ServiceName>),
    /// Texts that the setter checks together, with an example of one. The command line splits them at commas.
    List(&'static str, Setter<Vec<String>, Result<(), InvalidInput>>),
    /// A path inside the job's directory. The command line accepts several, of which the setter gets the first.
    Paths(Setter<String>),
    /// Jobs and batches to wait for. Each parser combines the options of this kind into one [`crate::After`].
    Dependency,
}

/// How an option enters the texts whose digests are stored: a job's identity, and the key of an interrupted run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IdentityPart {
    /// The texts have a fixed place for the option, and must never change.
    Frozen,
    /// `KEY=value` is appended if the option is given, so all other jobs keep their identities.
    Appended,
    /// A job stays the same job when the option changes.
    Ignored,
}

const fn option(key: &'static str, flag: &'static str, identity: IdentityPart, kind: OptionKind) -> JobOption {
    JobOption { key, flag, identity, kind, value_name: "", help: "", retry_help: None, keyword: None }
}

impl JobOption {
    const fn help(self, value_name: &'static str, help: &'static str) -> JobOption {
        JobOption { value_name, help, ..self }
    }

    const fn retry(self, help: &'static str) -> JobOption {
        JobOption { retry_help: Some(help), ..self }
    }

    const fn python(self, keyword: &'static str) -> JobOption {
        JobOption { keyword: Some(keyword), ..self }
    }
}

fn set_named_needs(job: &mut Submission, names: Vec<String>) -> Result<(), InvalidInput> {
    job.options.needs = job.options.needs.clone().with_named(names)?;
    Ok(())
}

/// ` KEY=value` for each [`Appended`] row of `table` that the job has. The value is its JSON on the wire, which no
/// release may change.
pub fn appended_identity(table: &[JobOption], job: &JobOptions) -> String {
    let json = Json::trusted(job.json_text());
    let keys = table.iter().filter(|option| option.identity == Appended).map(|option| option.key);
    keys.filter_map(|key| Some(format!(" {key}={}", json.member(key)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::declaration::declare::Declared;
    use crate::{Body, Message, RetryOptions, Submit};

    #[test]
    fn every_field_of_the_options_has_a_row_unless_users_cannot_set_it() {
        // The client or the master sets these. `LAB_ONLY` applies to a whole run, so that no line of a job file can
        // leave the lab unasked. The last seven only qualify `AFTER`.
        let internal = "BATCH_OWNER FILES TREE LAB_ONLY ROW OWNER IDENTITY VARIABLES AFTER_SEEN AFTER_AS AFTER_JOBS \
            AFTER_METHODS AFTER_EARLIER AFTER_EDITED TAKE";
        for key in JobOptions::KEYS {
            let rows = JOB_OPTIONS.iter().filter(|option| option.key == *key).count();
            assert_eq!(rows, usize::from(!internal.split(' ').any(|word| word == *key)), "{key}");
        }
    }

    #[test]
    fn the_frozen_texts_have_no_place_for_further_options() {
        assert!(JOB_OPTIONS.iter().enumerate().all(|(at, option)| (option.identity == Frozen) == (at < 18)));
        assert_eq!(appended_identity(JOB_OPTIONS, &JobOptions::default()), "");
    }

    #[test]
    fn a_later_option_is_appended_only_if_it_is_given() {
        let table = Vec::from_iter(JOB_OPTIONS.iter().map(|option| match option.key {
            "LOCAL" => JobOption { identity: IdentityPart::Ignored, ..*option },
            _ => JobOption { identity: Appended, ..*option },
        }));
        let mut job = JobOptions { local: true, ..JobOptions::default() };
        assert_eq!(appended_identity(&table, &job), "");
        job.queue = ServiceName::new("q");
        job.preemptible = true;
        assert_eq!(appended_identity(&table, &job), " QUEUE=\"q\" PREEMPTIBLE=true");
    }

    /// Returns the line of a job after `set`, if a master accepts it.
    fn accepted<T, Outcome>(set: Setter<T, Outcome>, value: T) -> Option<String> {
        let submit = Submit::new(ServiceName::run(), ServiceName::run(), Json::null());
        let mut job = Submission { submit, options: JobOptions::default() };
        set(&mut job, value);
        let mut line = Vec::new();
        crate::encode(&Message::plain(Body::submit(job.submit, job.options)), &mut line);
        crate::decode(line.trim_ascii_end()).is_ok().then(|| String::from_utf8(line).unwrap())
    }

    #[test]
    fn each_row_sets_its_own_key_and_has_the_range_that_masters_accept() {
        for JobOption { key, kind, .. } in JOB_OPTIONS {
            let line = match *kind {
                Switch(set) => accepted(set, true),
                Count(min, max, set) => {
                    assert!(accepted(set, min).is_some() && accepted(set, max + 1).is_none(), "{key}");
                    assert!(min == 0 || accepted(set, min - 1).is_none(), "{key}");
                    accepted(set, max)
                }
                Time(min, max, _, set) => {
                    let ms = Duration::from_millis;
                    assert!(accepted(set, ms(min)).is_some() && accepted(set, max + ms(1)).is_none(), "{key}");
                    assert!(min == 0 || accepted(set, ms(min - 1)).is_none(), "{key}");
                    accepted(set, max)
                }
                Size(set) => accepted(set, 1 << 20),
                Name(set) | Batch(set) => accepted(set, ServiceName::run()),
                List(example, set) => accepted(set, vec![example.to_owned()]),
                Paths(set) => accepted(set, "a".to_owned()),
                Dependency => continue,
            };
            assert!(line.is_some_and(|line| line.contains(&format!("\"{key}\":"))), "{key}");
        }
    }

    #[test]
    fn retry_offers_the_options_that_its_request_has() {
        for option in JOB_OPTIONS {
            assert_eq!(option.retry_help.is_some(), RetryOptions::KEYS.contains(&option.key), "{}", option.key);
        }
    }
}
