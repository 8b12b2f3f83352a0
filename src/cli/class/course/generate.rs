//! `node class generate` and `node class compare`: the load of the course's test case CT_14.
//!
//! The protocol has no question about a task. So only a native master, where tasks are jobs, can tell when they have
//! ended.

use std::error::Error;
use std::sync::OnceLock;
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use mutirao_builders::{Master, Setup, Worker};
use mutirao_cli_support::credentials;
use mutirao_cli_support::option_types::Span;
use mutirao_client::connection::Connection;
use mutirao_client::question::{all_pages, question};
use mutirao_client::waiting::{nobody_offers, status_query};
use mutirao_os::PROGRAM;
use mutirao_service::SumRange;
use mutirao_state_machine::LoadConfig;
use mutirao_wire::course::{Party, Payload, Range, SUM_RANGE};
use mutirao_wire::{Address, Body, JobAnswer, JobRef, Permille, ServerId, WorkersAnswer};
use serde_json::json;
use uuid::Uuid;

use super::{exchange, identify, imported, probe, read_partly, request, say, shown};
use crate::cli::node_args::NodeArgs;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

const RANGE: Range = Range { start: 1, end: 1000 };
/// Threads that take turns, so that slow answers do not lower the rate.
const SENDERS: u32 = 16;

#[derive(Args, Debug)]
struct Load {
    /// Number of tasks, at most 10000
    #[arg(long, value_name = "COUNT", default_value = "200", value_parser = value_parser!(u32).range(1..=10_000))]
    tasks: u32,
    /// Time between two tasks
    #[arg(long, value_name = "SECONDS", default_value = "20ms")]
    every: Span,
}

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node class generate\n  node class generate --to 10.0.0.8:9101 --seed 45")]
pub(crate) struct GenerateArgs {
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    load: Load,
    /// Gives the ids of the tasks, such as load-0045-0000. A master runs each id only once [default: a random one]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u32>,
}

#[derive(Args, Debug)]
#[command(after_long_help = "Examples:\n  node class compare\n  node class compare --work 100ms")]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    load: Load,
    /// Time that each task takes
    #[arg(long, value_name = "SECONDS", default_value = "1")]
    #[arg(value_parser = Span::within(Duration::ZERO, Duration::from_secs(25), "at most 25 s"))]
    work: Span,
}

pub(crate) fn generate(GenerateArgs { node, load, seed }: GenerateArgs) -> Outcome<()> {
    let talk = &mut node.to().open();
    let seed = seed.unwrap_or_else(|| Uuid::new_v4().as_fields().0);
    let listed = imported().into_iter().filter_map(|file| read_partly(&file).ok()).flat_map(|(it, _)| it.masters);
    let listed =
        listed.filter(|it| it.address() == *talk.address()).map(|it| it.party).next().unwrap_or_else(Party::unknown);
    let (master, may_be_native) = match identify(talk, &listed) {
        Err(error) if error.is_unreachable() => return Err(error.into()),
        // A master may ignore a worker that has not registered.
        Err(_) => (listed, false),
        Ok((answer, line)) => (answer.source.clone(), answer.line() == line.trim_end()),
    };
    // Only a master that writes byte for byte like a native one is asked. For any other, this is a probe with one more
    // key.
    let question = probe(&master).line().replacen('{', r#"{"TASK":"WORKERS","#, 1);
    let is_native = may_be_native && talk.ask(&question).is_ok_and(|answer| answer.contains("\"WORKERS\":["));
    talk.hang_up();
    if is_native && job(talk, seed, 0, Duration::ZERO).is_ok() {
        return Err(format!("this master already has the tasks of seed {seed}; choose another --seed").into());
    }
    let started = load.send(talk, &master, seed)?;
    say(format!("sent {} tasks in {:.1} s, seed {seed}", load.tasks, started.elapsed().as_secs_f64()));
    let unknown = "this master cannot be asked when they end; see tasks_completed at the collector";
    say(if is_native { load.wait(talk, seed, started)?.1 } else { unknown.to_owned() });
    Ok(())
}

pub(crate) fn compare(CompareArgs { load, work }: CompareArgs) -> Outcome<()> {
    let expected = (work.0 / 2).max(load.every.0) * load.tasks;
    say(format!("two workers for each master, {work} for each task; this takes about {} s", expected.as_secs() + 1));
    // The work is waiting, so the runs do not slow each other down.
    let [alone, helped] = thread::scope(|scope| {
        let runs = [(&load, &[7][..]), (&load, &[8, 7])].map(|(load, it)| scope.spawn(move || load.run(it, work.0)));
        runs.map(|run| run.join().expect("a run does not panic"))
    });
    let alone = alone?;
    let helped = helped?;
    say(format!("without help: {}", alone.1));
    say(format!("with help:    {}", helped.1));
    say(format!("with help it took {:.0} % of the time", 100.0 * helped.0 / alone.0));
    Ok(())
}

impl Load {
    /// Submits all tasks, and returns when that began. The first failure ends it.
    fn send(&self, talk: &Connection, master: &Party, seed: u32) -> Outcome<Instant> {
        let started = Instant::now();
        let failure = OnceLock::new();
        let address = talk.address();
        let patience = talk.patience;
        let sender = &|first: u32| {
            let talk = &mut Connection::new(address.clone(), patience).showing(credentials::current());
            for number in (first..self.tasks).step_by(SENDERS as usize).take_while(|_| failure.get().is_none()) {
                sleep((self.every.0 * number).saturating_sub(started.elapsed()));
                let id = task_id(seed, number);
                let task_kind = SUM_RANGE.to_owned();
                let task =
                    request(master, Payload::Submit { task_id: id.clone(), task_kind, parameters: json!(RANGE) });
                // The protocol allows three sends of the same bytes.
                let why = match (0..2).fold(exchange(talk, &task), |last, _| last.or_else(|_| exchange(talk, &task))) {
                    Ok((answer, _)) if matches!(answer.payload, Payload::Submitted { accepted: true, .. }) => continue,
                    Ok((answer, line)) => format!("the answer is {}", shown(&answer, &line)),
                    Err(error) => error.to_string(),
                };
                failure.get_or_init(|| format!("cannot submit {id}: {why}; accepted tasks stay at the master"));
            }
        };
        thread::scope(|scope| (0..SENDERS).for_each(|first| drop(scope.spawn(move || sender(first)))));
        failure.into_inner().map_or(Ok(started), |why| Err(why.into()))
    }

    /// Waits for all tasks and checks their sums. Returns the seconds since `started`, and a summary.
    fn wait(&self, talk: &mut Connection, seed: u32, started: Instant) -> Outcome<(f64, String)> {
        let mut own = own_workers(talk)?;
        let mut workers = Vec::new();
        let mut note = None;
        let tasks = self.tasks as usize;
        while workers.len() < tasks {
            let number = workers.len() as u32;
            let job = job(talk, seed, number, Duration::from_secs(5))?.job;
            if !job.status.is_ended() {
                note = note.or_else(|| nobody_offers(talk, &job.job_id).inspect(|note| eprintln!("note: {note}")));
            } else if job.result.is_some_and(|result| result.value()["sum"] == RANGE.sum()) {
                workers.push(job.worker);
            } else {
                let task = task_id(seed, number);
                return Err(
                    format!("{task} ended without the right sum; see `{PROGRAM} job show {}`", job.job_id).into()
                );
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        own.extend(own_workers(talk)?);
        let borrowed = workers.iter().flatten().filter(|worker| !own.contains(worker)).count();
        let share = (100 * borrowed + tasks / 2) / tasks;
        Ok((seconds, format!("{tasks} right sums in {seconds:.1} s, {borrowed} ({share} %) by borrowed workers")))
    }

    /// Starts a farm for each group in this process, and gives the load to the last. All nodes speak 2026/2.
    fn run(&self, groups: &[u8], work: Duration) -> Outcome<(f64, String)> {
        let mut nodes = Vec::new();
        let mut masters = Vec::new();
        for name in groups.iter().map(|group| format!("grupo_{group:02}_master_01")) {
            let master = Master::new().port(0).ephemeral().name(&name).with(|Setup { config, protocols, .. }| {
                config.load = LoadConfig { capacity: 10, release: 4, cpu_threshold: Permille::new(0), ..config.load };
                config.peers = masters.clone();
                protocols.set_speakers(masters.clone());
            });
            let master = master.start()?;
            masters.push(Address::of(master.address()));
            for number in 1..=2 {
                let worker = Worker::new().ephemeral().name(format!("{name}_worker_{number:02}")).slots(1);
                let worker = worker.master(master.address()).service(SumRange(work));
                nodes.push(worker.with(|it| it.protocols.set_speakers(masters.clone())).start()?);
            }
            nodes.push(master);
        }
        let talk = &mut Connection::new(masters.pop().expect("there is a group"), Duration::from_secs(10));
        let started = self.send(talk, &Party::unknown(), 1)?;
        self.wait(talk, 1, started)
    }
}

fn task_id(seed: u32, number: u32) -> String {
    format!("load-{seed:04}-{number:04}")
}

/// The job of a task when it has ended, or after this time.
fn job(talk: &mut Connection, seed: u32, number: u32, wait: Duration) -> Outcome<JobAnswer> {
    let key = format!("task \"{}\" {}-{}", task_id(seed, number), RANGE.start, RANGE.end);
    Ok(question(talk, status_query(JobRef::Key(key), Some(wait)), wait)?.1)
}

fn own_workers(talk: &mut Connection) -> Outcome<Vec<ServerId>> {
    let (_, pages) = all_pages::<WorkersAnswer>(talk, Duration::ZERO, |after| Body::Workers { after })?;
    Ok(pages.into_iter().flat_map(|page| page.workers).filter(|it| it.owner.is_none()).map(|it| it.worker).collect())
}
