//! Runs NVIDIA's `nvidia-smi` and parses its answers.
//!
//! A broken driver can block the tool so that even KILL does not end it. So it runs on a thread of its own, callers
//! wait only for a limited time, and no second process starts until the first has exited. That is also why the worker
//! does not call NVML itself.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use mutirao_process::tree::{self, ProcessTree, TreeOptions};
use mutirao_wire::{Stream, quote};

use super::usage::OwnProcesses;

/// The name comes last, because it may contain commas. A card that needs a reset shows that only in `pstate` and
/// `temperature.gpu`.
const CARD_FIELDS: &str = "index,uuid,pci.bus_id,memory.total,memory.used,memory.free,utilization.gpu,display_active,\
    mig.mode.current,compute_mode,pstate,temperature.gpu,name";
const PROCESS_FIELDS: &str = "gpu_uuid,pid,used_gpu_memory,process_name";
/// A query is repeated without any other field that the tool rejects.
const REQUIRED_FIELDS: [&str; 9] =
    ["index", "uuid", "memory.total", "memory.used", "memory.free", "name", "gpu_uuid", "pid", "used_gpu_memory"];

/// Parts of a desktop that may hold a compute context, for example to encode video, even on a card without a display.
const DESKTOP_PROGRAMS: [&str; 9] = [
    "gnome-remote-desktop-daemon",
    "gnome-shell",
    "krdpserver",
    "kwin_wayland",
    "nxnode.bin",
    "rustdesk",
    "sunshine",
    "Xorg",
    "Xwayland",
];

/// Programs that show that a card serves a desktop. The tool may report its display as inactive, as with Wayland.
const BROWSERS: [&str; 8] = ["brave", "chrome", "chromium", "firefox", "firefox-bin", "firefox-esr", "msedge", "opera"];

/// The tool is killed after this time. Without persistence mode, a healthy one can take seconds for each card.
const KILL_AFTER: Duration = Duration::from_secs(60);
const MAX_OUTPUT_BYTES: usize = 1 << 20;
/// The documented exit code for "a query to find an object was unsuccessful": the machine has no working cards.
const EXIT_NOT_FOUND: i32 = 6;
const EXIT_INVALID_ARGUMENT: i32 = 2;

/// Why there is no reading.
#[derive(Clone, Debug, PartialEq)]
pub enum GpuToolError {
    /// `nvidia-smi` is not on the `PATH`.
    Missing,
    /// It is still running, and may yet answer.
    Pending,
    /// It has not answered for so long that it counts as hanging.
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
            GpuToolError::Pending => f.write_str("nvidia-smi has not answered yet"),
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
    /// Whether it is a known part of a desktop.
    pub(super) is_desktop: bool,
}

/// One card. Values that the tool does not report are `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CardReading {
    /// Its CUDA index under `CUDA_DEVICE_ORDER=PCI_BUS_ID`.
    pub(super) index: u32,
    /// Empty if it is unknown.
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
    /// It is lost or needs a reset, so CUDA does not count it.
    pub(super) is_broken: bool,
    /// Why no program can use it.
    pub(super) fault: Option<String>,
    pub(super) processes: Vec<CardProcess>,
}

/// All cards of the machine that this process can access.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct MachineReading {
    /// Ordered by index.
    pub(super) cards: Vec<CardReading>,
    /// The tool's first line about a lost card. Recent drivers list the others all the same, and exit with 0.
    pub(super) lost: Option<String>,
    /// Its first other line that describes no card.
    pub(super) complaint: Option<String>,
}

impl MachineReading {
    /// Whether CUDA, which counts only the whole cards that it can open, gives them the same numbers as the tool.
    pub(super) fn has_cuda_indices(&self) -> bool {
        let is_counted = |(index, card): (u32, &CardReading)| card.index == index && !card.is_broken && !card.is_mig;
        self.lost.is_none() && (0..).zip(&self.cards).all(is_counted)
    }
}

/// A reading, and the worker's processes just before and after it.
type ToolAnswer = Result<(MachineReading, [OwnProcesses; 2]), GpuToolError>;

/// A handle for the thread that runs the tool. Dropping it ends the thread.
pub(super) struct NvidiaSmi {
    requests: Sender<()>,
    answers: Receiver<ToolAnswer>,
    /// When the reading that is in progress was requested.
    running_since: Option<Instant>,
}

impl NvidiaSmi {
    /// Fails if the thread cannot be started.
    pub(super) fn start(program: PathBuf) -> io::Result<NvidiaSmi> {
        let (requests, requested) = bounded(1);
        let (answer, answers) = bounded(1);
        let read = move || -> ToolAnswer {
            let before = OwnProcesses::find();
            Ok((read_machine(&program)?, [before, OwnProcesses::find()]))
        };
        thread::Builder::new()
            .name("nvidia-smi".into())
            .spawn(move || while requested.recv().is_ok() && answer.send(read()).is_ok() {})?;
        Ok(NvidiaSmi { requests, answers, running_since: None })
    }

    /// Returns within `patience`. If an earlier call has timed out, this waits for the same process again.
    pub(super) fn read(&mut self, patience: Duration) -> ToolAnswer {
        if self.running_since.is_none() && self.requests.send(()).is_ok() {
            self.running_since = Some(Instant::now());
        }
        let answer = self.answers.recv_timeout(patience).map_err(|_| match self.running_since {
            Some(start) if start.elapsed() < KILL_AFTER => GpuToolError::Pending,
            _ => GpuToolError::Unanswered,
        })?;
        self.running_since = None;
        answer
    }
}

fn read_machine(program: &Path) -> Result<MachineReading, GpuToolError> {
    let mut reading = parse_cards(&query(program, "--query-gpu", CARD_FIELDS)?)?;
    // If this query fails, the processes' memory still counts as used.
    let processes = query(program, "--query-compute-apps", PROCESS_FIELDS)?;
    for (uuid, process, is_browser) in processes.text.lines().filter_map(|it| parse_process(&processes.fields, it)) {
        for card in reading.cards.iter_mut().filter(|card| card.uuid == uuid) {
            card.processes.push(process);
            card.has_display |= is_browser;
        }
    }
    Ok(reading)
}

/// What the tool has printed when asked for `fields`.
struct QueryOutput {
    fields: Vec<&'static str>,
    code: Option<i32>,
    text: String,
}

/// Asks for as many of these fields as the tool knows.
fn query(program: &Path, option: &str, fields: &'static str) -> Result<QueryOutput, GpuToolError> {
    let mut fields = Vec::from_iter(fields.split(','));
    loop {
        let argument = format!("{option}={}", fields.join(","));
        let (code, text) = run(program, &argument, KILL_AFTER).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => GpuToolError::Missing,
            io::ErrorKind::TimedOut => GpuToolError::Unanswered,
            _ => GpuToolError::Unusable(error.to_string()),
        })?;
        let is_optional = |field: &str| !REQUIRED_FIELDS.contains(&field);
        let named = fields.iter().rposition(|field| code != Some(0) && is_optional(field) && text.contains(*field));
        match named {
            Some(position) => _ = fields.remove(position),
            None if code == Some(EXIT_INVALID_ARGUMENT) && fields.iter().any(|field| is_optional(field)) => {
                fields.retain(|field| !is_optional(field));
            }
            None => return Ok(QueryOutput { fields, code, text }),
        }
    }
}

/// Returns the tool's exit code, and its standard output followed by its standard error.
fn run(program: &Path, query: &str, kill_after: Duration) -> io::Result<(Option<i32>, String)> {
    let mut command = crate::child_command(program);
    command.args([query, "--format=csv,noheader,nounits"]);
    let (stdout, stdout_writer) = tree::pipe()?;
    let spare_reader = stdout.try_clone()?;
    let (stderr, stderr_writer) = tree::pipe()?;
    let streams = [None, Some(stdout_writer.into()), Some(stderr_writer.into())];
    let options = TreeOptions { is_detached: true, ..TreeOptions::with_grace(Duration::ZERO) };
    let (tree, waiter) = ProcessTree::spawn(&command, streams, options)?;
    let deadline = Instant::now() + kill_after;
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
        wait_until_closed(spare_reader);
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok((end.status.and_then(|status| status.code()), String::from_utf8_lossy(&printed.join(&b'\n')).into_owned()))
}

/// Waits until no process holds the pipe's other end. The watchdog gives up on one that survives KILL, and the next one
/// would hang beside it.
fn wait_until_closed(mut pipe: io::PipeReader) {
    loop {
        match pipe.read(&mut [0; 4096]).map_err(|error| error.kind()) {
            Ok(1..) | Err(io::ErrorKind::Interrupted) => {}
            Err(io::ErrorKind::WouldBlock) => thread::sleep(Duration::from_millis(200)),
            Ok(0) | Err(_) => return,
        }
    }
}

fn parse_cards(output: &QueryOutput) -> Result<MachineReading, GpuToolError> {
    let mut reading = MachineReading::default();
    for line in output.text.lines().map(str::trim).filter(|line| !["", "No devices were found"].contains(line)) {
        let is_about_loss = line.contains("Unable to determine the device handle");
        match parse_card(&output.fields, line) {
            Some(card) => reading.cards.push(card),
            None if is_about_loss => _ = reading.lost.get_or_insert_with(|| quote(line, 160)),
            None => _ = reading.complaint.get_or_insert_with(|| quote(line, 160)),
        }
    }
    // Cards count whatever the exit code is, because a warning such as a corrupted infoROM also sets it.
    if reading.cards.is_empty() {
        return match (output.code, reading.lost.clone().or_else(|| reading.complaint.clone())) {
            (Some(EXIT_NOT_FOUND), _) | (Some(0), None) => Ok(reading),
            (Some(0), _) if reading.lost.is_some() => Ok(reading),
            // These are the codes for an invalid argument, and those of a shell that cannot start a program.
            (Some(0 | EXIT_INVALID_ARGUMENT | 126 | 127) | None, Some(line)) => Err(GpuToolError::Unusable(line)),
            // A master shortens the message, so its redundant beginning is dropped.
            (_, Some(line)) => Err(GpuToolError::Driver(line.replace("NVIDIA-SMI has failed because ", ""))),
            (_, None) => Err(GpuToolError::Unusable("it failed without a message".to_owned())),
        };
    }
    // The tool normally numbers the cards in bus order, but does not promise to.
    reading.cards.sort_by_key(|card| card.index);
    if reading.cards.iter().all(|card| card.bus.contains(':')) {
        let indices = Vec::from_iter(reading.cards.iter().map(|card| card.index));
        reading.cards.sort_by(|one, other| one.bus.cmp(&other.bus));
        reading.cards.iter_mut().zip(indices).for_each(|(card, index)| card.index = index);
    }
    Ok(reading)
}

/// The values of these fields in a line. A field that was not asked for is empty.
fn values_of<'a, const N: usize>(fields: &[&str], line: &'a str, wanted: [&str; N]) -> Option<[&'a str; N]> {
    let values = Vec::from_iter(line.splitn(fields.len(), ',').map(str::trim));
    let value = |name: &str| fields.iter().position(|field| *field == name).map_or("", |position| values[position]);
    (values.len() == fields.len()).then(|| wanted.map(value))
}

/// Parses a line of [`CARD_FIELDS`]. An unavailable value is a word in brackets, such as `[N/A]` or `[Not Supported]`.
fn parse_card(fields: &[&str], line: &str) -> Option<CardReading> {
    let [index, uuid, bus, model] = values_of(fields, line, ["index", "uuid", "pci.bus_id", "name"])?;
    let [total, used, free] = values_of(fields, line, ["memory.total", "memory.used", "memory.free"])?;
    let [load, display, mig, mode] =
        values_of(fields, line, ["utilization.gpu", "display_active", "mig.mode.current", "compute_mode"])?;
    let memory = || Some(CardMemory { total: mebibytes(total)?, used: mebibytes(used)?, free: mebibytes(free)? });
    let error = ["[GPU is lost]", "[GPU requires reset]"].into_iter().find(|error| line.contains(*error));
    let fault = error.map(|error| format!("nvidia-smi reports {error}"));
    Some(CardReading {
        index: index.parse().ok()?,
        uuid: if uuid.starts_with('[') { String::new() } else { quote(uuid, 64) },
        bus: bus.to_owned(),
        model: quote(model, 48),
        memory: memory(),
        load: load.parse().ok().filter(|percent| *percent <= 100),
        has_display: display == "Enabled",
        is_mig: mig == "Enabled",
        is_exclusive: mode.starts_with("Exclusive"),
        is_broken: error.is_some(),
        fault: fault.or_else(|| (mode == "Prohibited").then(|| "its compute mode is Prohibited".to_owned())),
        processes: Vec::new(),
    })
}

/// Returns the UUID of its card, the process, and whether that is a browser or another program built on Chromium.
fn parse_process<'a>(fields: &[&str], line: &'a str) -> Option<(&'a str, CardProcess, bool)> {
    let [uuid, pid, memory, command] = values_of(fields, line, ["gpu_uuid", "pid", "used_gpu_memory", "process_name"])?;
    let program = command.split(' ').next().and_then(|path| path.rsplit('/').next());
    let is_desktop = program.is_some_and(|name| DESKTOP_PROGRAMS.contains(&name));
    let is_browser = program.is_some_and(|name| BROWSERS.contains(&name)) || command.contains("--type=gpu-process");
    Some((uuid, CardProcess { pid: pid.parse().unwrap_or(0), memory: mebibytes(memory), is_desktop }, is_browser))
}

fn mebibytes(text: &str) -> Option<u64> {
    text.parse::<u32>().ok().map(|mebibytes| u64::from(mebibytes) << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(code: i32, text: &str) -> Result<MachineReading, GpuToolError> {
        parse_cards(&QueryOutput { fields: CARD_FIELDS.split(',').collect(), code: Some(code), text: text.to_owned() })
    }

    #[test]
    fn cards_are_numbered_in_bus_order_and_survive_warnings_and_unavailable_values() {
        let text = "0, GPU-b, 00000000:41:00.0, 24564, 1, 24210, 7, Enabled, [N/A], Exclusive_Process, P0, 50, \
            Tesla, K80\r\n\
            1, GPU-a, 00000000:0A:00.0, [N/A], [N/A], [N/A], [Not Supported], Disabled, Disabled, Default, P8, \
            [N/A], GB10\r\n\
            WARNING: infoROM is corrupted at gpu 0000:41:00.0\r\n";
        let reading = parse(14, text).unwrap();
        assert!(reading.has_cuda_indices());
        let MachineReading { cards, complaint, .. } = reading;
        assert_eq!((cards[0].index, cards[0].uuid.as_str(), cards[0].memory, cards[0].load), (0, "GPU-a", None, None));
        assert_eq!((cards[1].index, cards[1].model.as_str(), cards[1].load), (1, "Tesla, K80", Some(7)));
        assert_eq!(cards[1].memory, Some(CardMemory { total: 24564 << 20, used: 1 << 20, free: 24210 << 20 }));
        assert!(cards[1].has_display && cards[1].is_exclusive && cards.iter().all(|card| card.fault.is_none()));
        assert!(complaint.unwrap().starts_with("WARNING"));
        let rejected = parse(2, "Field \"uuid\" is not a valid field to query.");
        assert!(matches!(rejected, Err(GpuToolError::Unusable(_))));
    }

    #[test]
    fn a_machine_whose_only_card_is_lost_differs_from_one_without_cards() {
        assert_eq!(parse(6, "No devices were found\n"), Ok(MachineReading::default()));
        let lost = "Unable to determine the device handle for GPU0: 0000:02:00.0: Unknown Error";
        assert_eq!(parse(6, &format!("No devices were found\n\n{lost}\n")).unwrap().lost.as_deref(), Some(lost));
    }

    /// A process that escapes from the tree stands in for one that KILL cannot end.
    #[test]
    #[cfg(target_os = "linux")]
    fn a_run_lasts_until_a_process_that_survives_kill_has_exited() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("nvidia-smi");
        std::os::unix::fs::symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/nvidia-smi"), &program)
            .unwrap();
        std::fs::write(dir.path().join("mode"), "unkillable").unwrap();
        let error = run(&program, "--query-gpu=index", Duration::from_millis(500)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(!dir.path().join("survivor").exists());
    }
}
