//! `mutirao class generate` and `mutirao class compare`: send a master many tasks, to show whether borrowed workers
//! speed it up. This is the course's test case CT_14.
//!
//! The protocol cannot query a task's status, so completion can only be tracked on a native master, where tasks are
//! jobs.

use std::error::Error;
use std::sync::OnceLock;
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use mutirao_builders::{Master, Setup, Worker};
use mutirao_cli_support::credentials;
use mutirao_cli_support::option_types::{DurationArg, whole_number};
use mutirao_client::connection::Connection;
use mutirao_client::question::{all_pages, question};
use mutirao_client::waiting::{check_no_worker, status_query};
use mutirao_os::PROGRAM;
use mutirao_service::SumRange;
use mutirao_state_machine::LoadConfig;
use mutirao_wire::course::{Party, Payload, Range, SUM_RANGE};
use mutirao_wire::{Address, Body, JobAnswer, JobRef, Permille, ServerId, WorkersAnswer};
use serde_json::json;
use uuid::Uuid;

use super::{exchange, format_answer, identify, imported, print_line, probe, read_lenient, request};
use crate::cli::node_args::NodeArgs;

type GenerateResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const RANGE: Range = Range { start: 1, end: 1000 };
/// The number of sender threads. They send in rotation, so that slow responses do not lower the rate.
const SENDERS: u32 = 16;

#[derive(Args, Debug)]
struct TaskLoadArgs {
    /// Number of tasks, at most 10000
    #[arg(long, value_name = "COUNT", default_value = "200", value_parser = whole_number::<u32>(1..=10_000))]
    tasks: u32,
    /// Time between two tasks
    #[arg(long, value_name = "SECONDS", default_value = "20ms")]
    every: DurationArg,
}

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node class generate\n  node class generate --to 10.0.0.8:9101 --seed 45")]
pub(crate) struct GenerateArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    load: TaskLoadArgs,
    /// Number in the task ids, as in load-0045-0000. A master runs each id only once [default: a random one]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u32>,
}

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node class compare\n  node class compare --work 100ms")]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    load: TaskLoadArgs,
    /// Time that each task takes
    #[arg(long, value_name = "SECONDS", default_value = "1")]
    #[arg(value_parser = DurationArg::within(Duration::ZERO, Duration::from_secs(25), "at most 25 s"))]
    work: DurationArg,
}

pub(crate) fn generate(GenerateArgs { node, load, seed }: GenerateArgs) -> GenerateResult<()> {
    let connection = &mut node.to().open();
    let seed = seed.unwrap_or_else(|| Uuid::new_v4().as_fields().0);
    let listed = imported().into_iter().filter_map(|file| read_lenient(&file).ok()).flat_map(|(it, _)| it.masters);
    let listed = listed
        .filter(|it| it.address() == *connection.address())
        .map(|it| it.party)
        .next()
        .unwrap_or_else(Party::unknown);
    let (master, may_be_native) = match identify(connection, &listed) {
        Err(error) if error.is_unreachable() => return Err(error.into()),
        // The probe poses as an unregistered worker, which a master may ignore. Continue, and treat the master as
        // third-party.
        Err(_) => (listed, false),
        Ok((answer, line)) => (answer.source.clone(), answer.line() == line.trim_end()),
    };
    // Find out whether the master is native by sending WORKERS, but only if its answer to the probe was byte for byte
    // what a native master would send. WORKERS is added as an extra key to the probe, so that a third-party master
    // still sees a harmless request.
    let question = probe(&master).line().replacen('{', r#"{"TASK":"WORKERS","#, 1);
    let is_native = may_be_native && connection.ask(&question).is_ok_and(|answer| answer.contains("\"WORKERS\":["));
    connection.disconnect();
    if is_native && fetch_job(connection, seed, 0, Duration::ZERO).is_ok() {
        return Err(format!("this master already has the tasks of seed {seed}; choose another --seed").into());
    }
    let started = load.send(connection, &master, seed)?;
    print_line(format!("sent {} tasks in {:.1} s, seed {seed}", load.tasks, started.elapsed().as_secs_f64()));
    let unknown = "this master does not report when tasks finish; see tasks_completed in the metrics collector";
    print_line(if is_native { load.wait(connection, seed, started)?.1 } else { unknown.to_owned() });
    Ok(())
}

pub(crate) fn compare(CompareArgs { load, work }: CompareArgs) -> GenerateResult<()> {
    let expected = (work.0 / 2).max(load.every.0) * load.tasks;
    print_line(format!(
        "comparing runs with and without help: two workers for each master, {work} for each task; this takes about \
         {} s",
        expected.as_secs() + 1
    ));
    // The tasks only sleep, so the two runs do not slow each other down.
    let [alone, helped] = thread::scope(|scope| {
        let runs = [(&load, &[7][..]), (&load, &[8, 7])].map(|(load, it)| scope.spawn(move || load.run(it, work.0)));
        runs.map(|run| run.join().expect("a run does not panic"))
    });
    let alone = alone?;
    let helped = helped?;
    print_line(format!("without help: {}", alone.1));
    print_line(format!("with help:    {}", helped.1));
    print_line(format!("with help it took {:.0} % of the time needed without help", 100.0 * helped.0 / alone.0));
    Ok(())
}

impl TaskLoadArgs {
    /// Submits all tasks, stopping at the first failure. Returns the start time.
    fn send(&self, connection: &Connection, master: &Party, seed: u32) -> GenerateResult<Instant> {
        let started = Instant::now();
        let failure = OnceLock::new();
        let address = connection.address();
        let timeout = connection.timeout;
        let sender = &|first: u32| {
            let connection = &mut Connection::new(address.clone(), timeout).with_credentials(credentials::current());
            for number in (first..self.tasks).step_by(SENDERS as usize).take_while(|_| failure.get().is_none()) {
                sleep((self.every.0 * number).saturating_sub(started.elapsed()));
                let id = task_id(seed, number);
                let task_kind = SUM_RANGE.to_owned();
                let task =
                    request(master, Payload::Submit { task_id: id.clone(), task_kind, parameters: json!(RANGE) });
                // The protocol allows sending the same request up to three times.
                let why = match (0..2)
                    .fold(exchange(connection, &task), |last, _| last.or_else(|_| exchange(connection, &task)))
                {
                    Ok((answer, _)) if matches!(answer.payload, Payload::Submitted { accepted: true, .. }) => continue,
                    Ok((answer, line)) => format!("the master answered {}", format_answer(&answer, &line)),
                    Err(error) => error.to_string(),
                };
                failure.get_or_init(|| format!("cannot submit {id}: {why}; accepted tasks stay at the master"));
            }
        };
        thread::scope(|scope| (0..SENDERS).for_each(|first| drop(scope.spawn(move || sender(first)))));
        failure.into_inner().map_or(Ok(started), |why| Err(why.into()))
    }

    /// Waits for all tasks and checks their sums. Returns the seconds since `started`, and a summary.
    fn wait(&self, connection: &mut Connection, seed: u32, started: Instant) -> GenerateResult<(f64, String)> {
        let mut own = own_workers(connection)?;
        let mut workers = Vec::new();
        let mut note = None;
        let tasks = self.tasks as usize;
        while workers.len() < tasks {
            let number = workers.len() as u32;
            let job = fetch_job(connection, seed, number, Duration::from_secs(5))?.job;
            if !job.status.is_ended() {
                note =
                    note.or_else(|| check_no_worker(connection, &job.job_id).inspect(|note| eprintln!("note: {note}")));
            } else if job.result.is_some_and(|result| result.value()["sum"] == RANGE.sum()) {
                workers.push(job.worker);
            } else {
                let task = task_id(seed, number);
                return Err(
                    format!("{task} did not return the correct sum; see `{PROGRAM} job show {}`", job.job_id).into()
                );
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        own.extend(own_workers(connection)?);
        let borrowed = workers.iter().flatten().filter(|worker| !own.contains(worker)).count();
        let share = (100 * borrowed + tasks / 2) / tasks;
        Ok((seconds, format!("{tasks} right sums in {seconds:.1} s, {borrowed} ({share} %) by borrowed workers")))
    }

    /// Starts an in-process master and two workers for each team number in `groups`, and submits the tasks to the last
    /// master. All nodes use the 2026/2 protocol.
    fn run(&self, groups: &[u8], work: Duration) -> GenerateResult<(f64, String)> {
        let mut nodes = Vec::new();
        let mut masters = Vec::new();
        for name in groups.iter().map(|group| format!("grupo_{group:02}_master_01")) {
            let master = Master::new().port(0).ephemeral().name(&name).with(|Setup { config, protocols, .. }| {
                config.load = LoadConfig { capacity: 10, release: 4, cpu_threshold: Permille::new(0), ..config.load };
                config.peers = masters.clone();
                protocols.course.course_addresses = masters.clone();
            });
            let master = master.start()?;
            masters.push(Address::of(master.address()));
            for number in 1..=2 {
                let worker = Worker::new().ephemeral().name(format!("{name}_worker_{number:02}")).slots(1);
                let worker = worker.master(master.address()).service(SumRange(work));
                nodes.push(worker.with(|it| it.protocols.course.course_addresses = masters.clone()).start()?);
            }
            nodes.push(master);
        }
        let connection = &mut Connection::new(masters.pop().expect("there is a group"), Duration::from_secs(10));
        let started = self.send(connection, &Party::unknown(), 1)?;
        self.wait(connection, 1, started)
    }
}

fn task_id(seed: u32, number: u32) -> String {
    format!("load-{seed:04}-{number:04}")
}

/// Fetches the job of a task, waiting up to `wait` for it to finish.
fn fetch_job(connection: &mut Connection, seed: u32, number: u32, wait: Duration) -> GenerateResult<JobAnswer> {
    let key = format!("task \"{}\" {}-{}", task_id(seed, number), RANGE.start, RANGE.end);
    Ok(question(connection, status_query(JobRef::Key(key), Some(wait)), wait)?.1)
}

fn own_workers(connection: &mut Connection) -> GenerateResult<Vec<ServerId>> {
    let (_, pages) = all_pages::<WorkersAnswer>(connection, Duration::ZERO, |after| Body::Workers { after })?;
    Ok(pages.into_iter().flat_map(|page| page.workers).filter(|it| it.owner.is_none()).map(|it| it.worker).collect())
}
