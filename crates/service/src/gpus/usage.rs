//! Decides how much of a card's memory is our jobs', and whether somebody else is using the card.
//!
//! The tool lists the processes that compute, but not those that only draw. In a container it lists none, or gives them
//! the ids of another PID namespace. Memory that no visible process accounts for is *anonymous*. Until one of our own
//! processes has been seen in the list, anonymous memory that appears while our jobs hold the card is presumed to be
//! theirs, up to what they have reserved.
//!
//! A process is ours if its command's environment has the card in `NEEDS_GPU`. That covers jobs, apps and idle Python
//! processes alike, and a job that asked for no GPU counts as outside use.

use std::fs;

use super::nvidia_smi::{CardProcess, CardReading};
use crate::resources::{GPU_MEMORY_VARIABLE, SLOTS_VARIABLE};

/// A process with less memory has no CUDA context of its own. The MPS server is one.
pub(super) const SMALLEST_CONTEXT: u64 = 64 << 20;
/// On a card with a display, browsers and remote desktops also hold compute contexts, of up to this size.
const DESKTOP_CONTEXT: u64 = 512 << 20;
/// This much anonymous memory is not use: a login screen, or the reserve that older drivers count as used. A card with
/// a display may also use a quarter of its memory.
const IDLE_MEMORY: u64 = 1 << 30;

/// A job's command or an app instance, with its descendants. An idle Python process counts too.
#[derive(Debug, Default)]
struct OwnCommand {
    /// The ids of its GPUs.
    devices: Vec<String>,
    /// Its `--gpu-memory` in bytes.
    share: Option<u64>,
    pids: Vec<i32>,
}

/// This worker's processes. It is empty except on Linux, so elsewhere all memory counts as other people's.
#[derive(Debug, Default)]
pub(super) struct OwnProcesses {
    commands: Vec<OwnCommand>,
    /// The worker itself and its service programs, which run jobs on any card.
    services: Vec<i32>,
}

impl OwnProcesses {
    pub(super) fn find() -> OwnProcesses {
        let mut found = OwnProcesses::default();
        let worker = std::process::id().cast_signed();
        // The worker and its watchdogs may have inherited these variables from a job of another cluster.
        let inherited = read_command(worker).map(|command| (command.devices, command.share));
        let mut waiting = vec![worker];
        while let Some(pid) = waiting.pop() {
            match read_command(pid).filter(|it| inherited != Some((it.devices.clone(), it.share))) {
                Some(command) => found.commands.push(OwnCommand { pids: with_descendants(pid), ..command }),
                None => {
                    found.services.push(pid);
                    waiting.extend(children_of(pid));
                }
            }
        }
        found
    }

    /// The bytes that commands have reserved on a card. A command without an amount has reserved all.
    fn reserved(&self, device: &str) -> u64 {
        self.holders(device).map(|command| command.share.unwrap_or(u64::MAX)).fold(0, u64::saturating_add)
    }

    fn holders(&self, device: &str) -> impl Iterator<Item = &OwnCommand> {
        self.commands.iter().filter(move |command| command.devices.iter().any(|own| own == device))
    }

    /// Whether a process may use a card. A job that was not given the card is somebody else there.
    fn is_entitled(&self, pid: i32, device: &str) -> bool {
        self.services.contains(&pid) || self.holders(device).any(|command| command.pids.contains(&pid))
    }
}

/// Reads a process's grant from its environment. `None` if it has none.
fn read_command(pid: i32) -> Option<OwnCommand> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let environment = String::from_utf8_lossy(&environment);
    let variable = |name: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
    variable(SLOTS_VARIABLE)?;
    Some(OwnCommand {
        devices: crate::resources::parse_devices(variable("NEEDS_GPU").unwrap_or_default()),
        share: variable(GPU_MEMORY_VARIABLE).and_then(|bytes| bytes.parse().ok()),
        pids: Vec::new(),
    })
}

fn with_descendants(pid: i32) -> Vec<i32> {
    let mut all = vec![pid];
    let mut visited = 0;
    while let Some(parent) = all.get(visited) {
        all.extend(children_of(*parent));
        visited += 1;
    }
    all
}

#[cfg(unix)]
use mutirao_process::tree::children_of;

#[cfg(not(unix))]
fn children_of(_pid: i32) -> Vec<i32> {
    Vec::new()
}

/// Whether a process id is in use in this PID namespace, as far as this account may know.
pub(super) fn is_visible(pid: i32) -> bool {
    fs::exists(format!("/proc/{pid}")).unwrap_or(false)
}

/// What is known about one card from earlier readings.
#[derive(Debug, Default)]
pub(super) struct UsageHistory {
    /// The anonymous bytes that cannot be our jobs', because they were there before them.
    baseline: u64,
    /// Whether the tool has ever listed one of our processes, which shows that it uses our process ids.
    lists_own_processes: bool,
    /// The bytes of our listed processes, and the outside bytes, at the last reading.
    identified: u64,
    outside: u64,
}

/// The use of a card that the scheduler does not know from its reservations.
#[derive(Debug, Default, PartialEq)]
pub(super) struct OutsideUse {
    /// The bytes taken by the driver, displays and other people, and by our jobs beyond what they have reserved.
    pub(super) memory: u64,
    /// Whether somebody else is using the card.
    pub(super) is_busy: bool,
}

impl UsageHistory {
    /// Evaluates a reading of the card that jobs know as `device`. `own` has our processes before and after the
    /// reading, because jobs start and end meanwhile.
    pub(super) fn evaluate(
        &mut self,
        card: &CardReading,
        device: &str,
        own: &[OwnProcesses],
        is_visible: fn(i32) -> bool,
    ) -> OutsideUse {
        let memory = card.memory.unwrap_or_default();
        let reserved = own.iter().map(|own| own.reserved(device)).max().unwrap_or(0);
        let (ours, others): (Vec<&CardProcess>, Vec<_>) =
            card.processes.iter().partition(|process| own.iter().any(|own| own.is_entitled(process.pid, device)));
        let identified: u64 = ours.iter().filter_map(|process| process.memory).sum();
        self.lists_own_processes |= identified > 0;
        let may_hide_ours = reserved > 0 && !self.lists_own_processes;

        let visible: u64 =
            others.iter().filter(|it| it.is_desktop || is_visible(it.pid)).filter_map(|it| it.memory).sum();
        let anonymous = memory.used.saturating_sub(identified + visible);
        self.baseline = if may_hide_ours { self.baseline.min(anonymous) } else { anonymous };
        let presumed = (anonymous - self.baseline).min(reserved);

        let (ignored_process, ignored_memory) = match card.has_display {
            true => (DESKTOP_CONTEXT, IDLE_MEMORY.max(memory.total / 4)),
            false => (SMALLEST_CONTEXT, IDLE_MEMORY),
        };
        let is_foreign = |process: &CardProcess| !process.is_desktop && (!may_hide_ours || is_visible(process.pid));
        let computes = others.iter().filter(|process| is_foreign(process)).any(|process| {
            // Windows lists every program with a window, and never its memory.
            process.memory.map_or(!card.has_display && cfg!(unix), |bytes| bytes > ignored_process)
        });
        // The processes are listed after the card's totals. What a job has allocated in between is missing from those,
        // and subtracting it would hide the memory of others.
        let taken = memory.total.saturating_sub(memory.free);
        let at_least = visible + taken.saturating_sub(memory.used) + identified.saturating_sub(reserved);
        let earlier = if identified > self.identified { self.outside } else { 0 };
        self.identified = identified;
        self.outside = taken.saturating_sub((identified + presumed).min(reserved)).max(at_least).max(earlier);
        OutsideUse { memory: self.outside, is_busy: computes || anonymous - presumed > ignored_memory }
    }
}

#[cfg(test)]
mod tests {
    use super::super::nvidia_smi::CardMemory;
    use super::*;

    const OURS: i32 = 1;
    const WITHOUT_GPU: i32 = 2;
    const COLLEAGUE: i32 = 3;
    const HIDDEN: i32 = 900;

    /// One reading of a card of 24,000 MiB: what our job has reserved, the memory of no listed process, and the listed
    /// processes. Then the expected outside memory, and whether the card is busy. All amounts are in MiB.
    type Step = (Option<u64>, u64, &'static [(i32, u64)], u64, bool);

    #[track_caller]
    fn check(has_display: bool, steps: &[Step]) {
        let mut history = UsageHistory::default();
        for step @ &(share, unlisted, listed, outside, is_busy) in steps {
            let used = (unlisted + listed.iter().map(|(_, memory)| memory).sum::<u64>()) << 20;
            let process = |&(pid, size): &(i32, u64)| CardProcess { pid, memory: Some(size << 20), is_desktop: false };
            let card = CardReading {
                memory: Some(CardMemory { total: 24_000 << 20, used, free: (24_000 << 20) - used }),
                processes: listed.iter().map(process).collect(),
                has_display,
                ..CardReading::default()
            };
            let job = |share: u64| OwnCommand { devices: vec!["0".into()], share: Some(share << 20), pids: vec![OURS] };
            let plain = OwnCommand { pids: vec![WITHOUT_GPU], ..OwnCommand::default() };
            let own = OwnProcesses { commands: share.map(job).into_iter().chain([plain]).collect(), services: vec![] };
            let found = history.evaluate(&card, "0", &[own], |pid| pid != HIDDEN);
            assert_eq!(found, OutsideUse { memory: outside << 20, is_busy }, "{step:?}");
        }
    }

    #[test]
    fn our_jobs_count_only_beyond_their_reservation_and_everybody_else_in_full() {
        check(
            false,
            &[
                (Some(8000), 0, &[(COLLEAGUE, 400)], 400, true),
                (Some(8000), 0, &[(OURS, 5000)], 400, false),
                (Some(8000), 0, &[(OURS, 5000)], 0, false),
                (Some(8000), 0, &[(OURS, 9000)], 1000, false),
                (Some(8000), 0, &[(OURS, 1000), (HIDDEN, 700)], 700, true),
                (Some(8000), 3000, &[(OURS, 1000)], 3000, true),
                (None, 0, &[(WITHOUT_GPU, 2000)], 2000, true),
                (None, 600, &[(COLLEAGUE, 30)], 630, false),
            ],
        );
    }

    #[test]
    fn what_a_job_allocates_between_the_two_queries_hides_nobody_else() {
        let own = || OwnCommand { devices: vec!["0".into()], share: Some(10_000), pids: vec![OURS] };
        let own = [OwnProcesses { commands: vec![own()], services: vec![] }];
        let process = |pid| CardProcess { pid, memory: Some(9000), is_desktop: false };
        let card = |processes: &[CardProcess]| CardReading {
            memory: Some(CardMemory { total: 24_000, used: 9000, free: 14_500 }),
            processes: processes.to_vec(),
            ..CardReading::default()
        };
        let evaluate = |history: &mut UsageHistory, card| history.evaluate(&card, "0", &own, |_| true).memory;
        assert_eq!(evaluate(&mut UsageHistory::default(), card(&[process(COLLEAGUE), process(OURS)])), 9500);
        // A program that uses the GPU only for graphics is missing from the list of processes.
        let mut history = UsageHistory { lists_own_processes: true, ..UsageHistory::default() };
        assert_eq!([card(&[]), card(&[process(OURS)])].map(|card| evaluate(&mut history, card)), [9500; 2]);
    }

    #[test]
    fn a_desktop_takes_memory_but_is_not_use() {
        check(
            true,
            &[
                (None, 2500, &[(COLLEAGUE, 300)], 2800, false),
                (None, 2500, &[(COLLEAGUE, 900)], 3400, true),
                (None, 9000, &[], 9000, true),
            ],
        );
    }

    #[test]
    fn in_a_container_only_growth_within_the_reservation_is_ours() {
        check(
            false,
            &[
                (None, 6000, &[], 6000, true),
                (Some(8000), 13_000, &[], 6000, true),
                (Some(8000), 17_000, &[], 9000, true),
                (None, 0, &[], 0, false),
                (Some(8000), 0, &[(HIDDEN, 7000)], 0, false),
                (None, 0, &[(HIDDEN, 500)], 500, true),
            ],
        );
    }
}
