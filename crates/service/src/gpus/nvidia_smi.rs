//! Runs NVIDIA's `nvidia-smi` and parses its answers.
//!
//! A broken driver can block the tool so that even KILL does not end it. So it runs on a thread of its own, callers wait
//! only for a limited time, and no second process starts until the first has exited.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_process::tree::{self, ProcessTree, TreeOptions};
use mutirao_sorted::SliceOrder;
use mutirao_wire::{Stream, quote};

/// The name comes last, because it may contain commas.
const CARD_QUERY: &str = "--query-gpu=index,uuid,pci.bus_id,memory.total,memory.used,memory.free,utilization.gpu,\
    display_active,mig.mode.current,compute_mode,name";
const PROCESS_QUERY: &str = "--query-compute-apps=gpu_uuid,pid,used_gpu_memory";

/// The tool is killed after this time. Without persistence mode, a healthy one can take seconds for each card.
const KILL_AFTER: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// The documented exit code for "a query to find an object was unsuccessful": the machine has no cards.
const EXIT_NOT_FOUND: i32 = 6;

/// Why there is no reading.
#[derive(Clone, Debug, PartialEq)]
pub enum GpuToolError {
    /// `nvidia-smi` is not on the `PATH`.
    Missing,
    /// It has not answered in time.
    Unanswered,
    /// It could not be run, or printed something unexpected. That says nothing about the cards.
    Unusable(String),
    /// It has reported this error of the driver.
    Driver(String),
}

impl fmt::Display for GpuToolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GpuToolError::Missing => f.write_str("nvidia-smi is not on the PATH"),
            GpuToolError::Unanswered => f.write_str("nvidia-smi does not answer"),
            GpuToolError::Unusable(why) => write!(f, "cannot use nvidia-smi: {why}"),
            GpuToolError::Driver(why) => write!(f, "nvidia-smi fails: {why}"),
        }
    }
}

/// A card's memory in bytes. `total` also includes what the driver reserves.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct CardMemory {
    pub(super) total: u64,
    pub(super) used: u64,
    pub(super) free: u64,
}

/// A process with a compute context. Programs that only draw are not listed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct CardProcess {
    /// It may belong to another PID namespace.
    pub(super) pid: i32,
    /// In bytes. Windows and WSL do not report it.
    pub(super) memory: Option<u64>,
}

/// One card. Values that the tool does not report are `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CardReading {
    /// Its CUDA index under `CUDA_DEVICE_ORDER=PCI_BUS_ID`.
    pub(super) index: u32,
    pub(super) uuid: String,
    pub(super) bus: String,
    pub(super) model: String,
    pub(super) memory: Option<CardMemory>,
    /// In percent.
    pub(super) load: Option<u32>,
    pub(super) has_display: bool,
    pub(super) is_mig: bool,
    /// Its compute mode allows only one process.
    pub(super) is_exclusive: bool,
    /// Why no program can use it.
    pub(super) fault: Option<String>,
    pub(super) processes: Vec<CardProcess>,
}

/// All cards of the machine that this process can access.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MachineReading {
    /// Ordered by index.
    pub(super) cards: Vec<CardReading>,
    /// The tool's first line that describes no card. Recent drivers report a lost card that way, and exit with 0.
    pub(super) complaint: Option<String>,
}

type ReadingResult = Result<MachineReading, GpuToolError>;

/// A handle for the thread that runs the tool. Dropping it ends the thread.
pub(super) struct NvidiaSmi {
    requests: Sender<()>,
    answers: Receiver<ReadingResult>,
    is_running: bool,
}

impl NvidiaSmi {
    /// Fails if the thread cannot be started.
    pub(super) fn start(program: PathBuf) -> io::Result<NvidiaSmi> {
        let (requests, requested) = bounded(1);
        let (answer, answers) = bounded(1);
        thread::Builder::new()
            .name("nvidia-smi".into())
            .spawn(move || while requested.recv().is_ok() && answer.send(read_machine(&program)).is_ok() {})?;
        Ok(NvidiaSmi { requests, answers, is_running: false })
    }

    /// Returns within `patience`. If an earlier call has timed out, this waits for the same process again.
    pub(super) fn read(&mut self, patience: Duration) -> ReadingResult {
        self.is_running = self.is_running || self.requests.send(()).is_ok();
        let answer = self.answers.recv_timeout(patience).map_err(|_| GpuToolError::Unanswered)?;
        self.is_running = false;
        answer
    }
}

fn read_machine(program: &std::path::Path) -> ReadingResult {
    let query = |query| {
        run(program, query).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => GpuToolError::Missing,
            io::ErrorKind::TimedOut => GpuToolError::Unanswered,
            _ => GpuToolError::Unusable(error.to_string()),
        })
    };
    let (code, text) = query(CARD_QUERY)?;
    let mut reading = parse_cards(code, &text)?;
    // If this query fails, the processes' memory still counts as used.
    for (uuid, process) in query(PROCESS_QUERY)?.1.lines().filter_map(parse_process) {
        reading.cards.iter_mut().filter(|card| card.uuid == uuid).for_each(|card| card.processes.push(process));
    }
    Ok(reading)
}

/// Returns the tool's exit code, and its standard output followed by its standard error.
fn run(program: &std::path::Path, query: &str) -> io::Result<(Option<i32>, String)> {
    let mut command = crate::child_command(program);
    command.args([query, "--format=csv,noheader,nounits"]);
    let (stdout, stdout_writer) = tree::pipe()?;
    let (stderr, stderr_writer) = tree::pipe()?;
    let streams = [None, Some(stdout_writer.into()), Some(stderr_writer.into())];
    let options = TreeOptions { is_detached: true, ..TreeOptions::with_grace(Duration::ZERO) };
    let (tree, waiter) = ProcessTree::spawn(&command, streams, options)?;
    let deadline = Instant::now() + KILL_AFTER;
    let mut printed = [Vec::new(), Vec::new()];
    let end = waiter.communicate(None, [stdout, stderr], |output| {
        if let Some((stream, bytes)) = output {
            let kept = &mut printed[usize::from(stream == Stream::Err)];
            kept.extend(bytes.iter().take(MAX_OUTPUT_BYTES - kept.len()));
        }
        if Instant::now() < deadline {
            return Some(deadline);
        }
        tree.stop(Duration::ZERO);
        None
    })?;
    if end.stopped {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok((end.status.and_then(|status| status.code()), String::from_utf8_lossy(&printed.join(&b'\n')).into_owned()))
}

fn parse_cards(code: Option<i32>, text: &str) -> ReadingResult {
    let mut reading = MachineReading::default();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match parse_card(line) {
            Some(card) => reading.cards.push(card),
            None => _ = reading.complaint.get_or_insert_with(|| quote(line, 160)),
        }
    }
    // Cards count whatever the exit code is, because a warning such as a corrupted infoROM also sets it.
    if reading.cards.is_empty() {
        return match (code, reading.complaint) {
            (Some(EXIT_NOT_FOUND), _) | (Some(0), None) => Ok(MachineReading::default()),
            // These are the codes for an invalid argument, and those of a shell that cannot start a program.
            (Some(0 | 2 | 126 | 127) | None, Some(line)) => Err(GpuToolError::Unusable(line)),
            (_, Some(line)) => Err(GpuToolError::Driver(line)),
            (_, None) => Err(GpuToolError::Unusable("it failed without a message".to_owned())),
        };
    }
    // The tool normally numbers the cards in bus order, but does not promise to.
    reading.cards.order_by_key(|card| card.index);
    if reading.cards.iter().all(|card| card.bus.contains(':')) {
        let indices = Vec::from_iter(reading.cards.iter().map(|card| card.index));
        reading.cards.order_by(|one, other| one.bus.cmp(&other.bus));
        reading.cards.iter_mut().zip(indices).for_each(|(card, index)| card.index = index);
    }
    Ok(reading)
}

/// Parses a line of [`CARD_QUERY`]. An unavailable value is a word in brackets, such as `[N/A]` or `[Not Supported]`.
fn parse_card(line: &str) -> Option<CardReading> {
    let values = Vec::from_iter(line.splitn(11, ',').map(str::trim));
    let [index, uuid, bus, total, used, free, load, display, mig, mode, model] = values[..] else { return None };
    let memory = || Some(CardMemory { total: mebibytes(total)?, used: mebibytes(used)?, free: mebibytes(free)? });
    let error = values.iter().find(|value| matches!(**value, "[GPU is lost]" | "[GPU requires reset]"));
    let fault = error.map(|error| format!("nvidia-smi reports {error}"));
    Some(CardReading {
        index: index.parse().ok()?,
        uuid: quote(uuid, 64),
        bus: bus.to_owned(),
        model: quote(model, 48),
        memory: memory(),
        load: load.parse().ok().filter(|percent| *percent <= 100),
        has_display: display == "Enabled",
        is_mig: mig == "Enabled",
        is_exclusive: mode.starts_with("Exclusive"),
        fault: fault.or_else(|| (mode == "Prohibited").then(|| "its compute mode is Prohibited".to_owned())),
        processes: Vec::new(),
    })
}

fn parse_process(line: &str) -> Option<(&str, CardProcess)> {
    let [uuid, pid, memory] = Vec::from_iter(line.split(',').map(str::trim))[..] else { return None };
    Some((uuid, CardProcess { pid: pid.parse().unwrap_or(0), memory: mebibytes(memory) }))
}

fn mebibytes(text: &str) -> Option<u64> {
    text.parse::<u32>().ok().map(|mebibytes| u64::from(mebibytes) << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cards_are_numbered_in_bus_order_and_survive_warnings_and_unavailable_values() {
        let text = "0, GPU-b, 00000000:41:00.0, 24564, 1, 24210, 7, Enabled, [N/A], Exclusive_Process, Tesla, K80\r\n\
            1, GPU-a, 00000000:0A:00.0, [N/A], [N/A], [N/A], [Not Supported], Disabled, Disabled, Default, GB10\r\n\
            WARNING: infoROM is corrupted at gpu 0000:41:00.0\r\n";
        let MachineReading { cards, complaint } = parse_cards(Some(14), text).unwrap();
        assert_eq!((cards[0].index, cards[0].uuid.as_str(), cards[0].memory, cards[0].load), (0, "GPU-a", None, None));
        assert_eq!((cards[1].index, cards[1].model.as_str(), cards[1].load), (1, "Tesla, K80", Some(7)));
        assert_eq!(cards[1].memory, Some(CardMemory { total: 24564 << 20, used: 1 << 20, free: 24210 << 20 }));
        assert!(cards[1].has_display && cards[1].is_exclusive && cards.iter().all(|card| card.fault.is_none()));
        assert!(complaint.unwrap().starts_with("WARNING"));
        let rejected = parse_cards(Some(2), "Field \"mig.mode.current\" is not a valid field to query.");
        assert!(matches!(rejected, Err(GpuToolError::Unusable(_))));
    }
}
