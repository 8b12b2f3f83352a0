//! Evaluates the observations of `mutirao doctor`. Every warning and problem comes with a solution. The judgements
//! that the dashboard shares are in [`mutirao_dashboard::health`].

use std::collections::BTreeSet;
use std::fmt::Display;

use mutirao_client::ask::AskError;
use mutirao_client::connection::ConnectionError;
use mutirao_conventions::expiry::remedy;
use mutirao_dashboard::health::{self, DiskTrouble, FindingLevel, HealthDisplay};
use mutirao_dashboard::{GpuOverview, LabPresence};
use mutirao_lab::circles::{CircleView, PairState};
use mutirao_os::PROGRAM;
use mutirao_process::sandbox::{NAMESPACES_HINT, SandboxSupport};
use mutirao_process::view::OFF_VARIABLE;
use mutirao_wire::doctor::{DiskAnswer, DoctorAnswer, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::gossip::Bits;
use mutirao_wire::guests::NeighbourView;
use mutirao_wire::non_voters::{NonVoter, NonVoterCause};
use mutirao_wire::{Address, ErrorCode, HelloAnswer, NodeEntry, ServerId, Status, WorkerView};
use serde::Serialize;

use super::NodeProbe;

/// The maximum acceptable clock skew, in seconds. Clocks synchronised by NTP are far closer.
const MAX_SKEW: f64 = 1.0;

/// The maximum number of names listed in one finding.
const MAX_NAMED: usize = 8;

/// The result of one check. `node` and `check` are set when it is reported.
#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub struct DoctorFinding {
    pub node: String,
    pub check: &'static str,
    pub level: FindingLevel,
    pub detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub solution: Option<String>,
}

/// A finding that has a solution unless its level is `Ok`.
fn at_level(level: FindingLevel, detail: impl Display, solution: &'static str) -> DoctorFinding {
    let solution = (level != FindingLevel::Ok).then(|| PROGRAM.substitute(solution));
    DoctorFinding { node: String::new(), check: "", level, detail: detail.to_string(), solution }
}

pub(crate) fn ok(detail: impl Display) -> DoctorFinding {
    at_level(FindingLevel::Ok, detail, "")
}

pub(crate) fn warning(detail: impl Display, solution: &'static str) -> DoctorFinding {
    at_level(FindingLevel::Warning, detail, solution)
}

pub(crate) fn problem(detail: impl Display, solution: &'static str) -> DoctorFinding {
    at_level(FindingLevel::Problem, detail, solution)
}

/// Reports this machine's sandbox support for guest jobs. A system without any sandbox is not treated as faulty.
pub(crate) fn sandbox(sandbox: &SandboxSupport) -> DoctorFinding {
    match sandbox {
        SandboxSupport::Complete | SandboxSupport::Unsupported(_) => ok(sandbox),
        SandboxSupport::WithoutNamespaces(_) => warning(sandbox, NAMESPACES_HINT),
        SandboxSupport::Broken(_) => warning(
            sandbox,
            "check that TMPDIR or /var/tmp is writable and that no security policy blocks Landlock, then restart the worker",
        ),
    }
}

/// Reports which workers show `--project` jobs their project at its own path. Most jobs do not care, so neither kind is
/// a warning.
pub(crate) fn own_paths(workers: &[(String, bool)]) -> impl Iterator<Item = DoctorFinding> + use<> {
    let names = |kind| abbreviated_list(workers.iter().filter(|it| it.1 == kind).map(|it| it.0.clone()).collect());
    let with = names(true).map(|names| ok(format!("--project jobs see their project at its own path on {names}")));
    let without = names(false).map(|names| {
        ok(format!(
            "--project jobs cannot use absolute paths into their project on {names}. That needs a current worker on \
             Linux, without --confine or {OFF_VARIABLE}, and user namespaces: on Ubuntu, install the AppArmor profile \
             in the manual's reference/confinement.md"
        ))
    });
    with.into_iter().chain(without)
}

/// Reports whether an invited neighbour is connected, and warns if its jobs run here without a sandbox.
pub(crate) fn neighbour(view: &NeighbourView) -> impl Iterator<Item = DoctorFinding> + use<> {
    let (reconnect, sandbox_advice) = match view.is_outbound {
        true => (
            "check that the neighbour is running and reachable; if it refuses this master, ask its owner for a new \
             invitation or token",
            "add `,confined=yes` to its --neighbour",
        ),
        false => (
            "the neighbour's owner can see why with `mutirao doctor`; if it has left for good, this warning ends after 7 \
             days",
            "give the neighbour a token from `mutirao admin token --role neighbour --confined`, and revoke the old \
             one",
        ),
    };
    let state = format!("neighbour {}", view.describe());
    let rights =
        format!("commands of neighbour {} can read and change every file that the workers' accounts can", view.name);
    let link = if health::is_missed(view) { warning(state, reconnect) } else { ok(state) };
    [link].into_iter().chain(view.is_unsandboxed.then(|| warning(rights, sandbox_advice)))
}

const UPGRADE_ADVICE: &str = "install the same release on both machines; in a lab, type `mutirao up` on the upgraded \
     one, or upgrade it from a master with `mutirao invite --ssh HOST`";

/// Reports a node whose protocol number is not this program's.
pub(crate) fn node_protocol(hello: &HelloAnswer) -> Option<DoctorFinding> {
    let node = format!("{} {} (version {})", hello.presence.role.as_str(), hello.presence.name, hello.version);
    hello.protocol.is_other().then(|| problem(hello.protocol.mismatch(&node, "this client"), UPGRADE_ADVICE))
}

/// Reports a worker whose protocol number is not its master's.
pub(crate) fn worker_protocol(worker: &WorkerView) -> Option<DoctorFinding> {
    let detail = format!(
        "worker {} speaks protocol {}, unlike its master, so it gets no new jobs",
        worker.name, worker.other_protocol?
    );
    Some(problem(detail, UPGRADE_ADVICE))
}

/// Reports lab members that are absent or run a different version, each with the name of its check. Machines may be
/// switched off on purpose, so absence is only a problem if most of them are absent.
pub(crate) fn lab(lab: &LabPresence) -> Vec<(&'static str, DoctorFinding)> {
    let mut found = Vec::new();
    let machines = || lab.members.iter().filter(|member| member.is_machine());
    let all = machines().count();
    let present = machines().filter(|member| !member.absent).count();
    let summary = format!("{present} of {all} machines of the lab are present");
    if present * 2 < all {
        found.push(("members", problem(summary, "check their power and network, and that they can reach this port")));
    } else if all > 0 {
        found.push(("members", ok(summary)));
    }
    let start =
        "switch the machine on and type `mutirao up` there; if it is gone for good, run `mutirao admin revoke NAME`";
    let upgrade = "upgrade the machine with the older version, and type `mutirao up` there";
    for member in &lab.members {
        // Don't warn about circle members, because some of them are always offline.
        if member.absent && member.circle.is_none() {
            found.push(("members", warning(lab.describe_presence(member), start)));
        }
        if let Some(error) = member.allocation_error.as_ref()
            && member.is_machine()
            && !member.absent
        {
            let resume = "fix the error, and type `mutirao up` on the login node to resume requests to Slurm";
            found.push(("slurm", problem(format!("Slurm on {}: {error}", member.name), resume)));
        }
        found.extend(lab.version_mismatch(member).map(|detail| ("version", warning(detail, upgrade))));
    }
    found
}

/// Reports a peer that does not vote. This is a warning if the peer exchanges only heartbeats, or elects its own leader
/// under the same group name. Otherwise it is normal.
pub(crate) fn non_voter(NonVoter { name, address, cause, reason }: &NonVoter) -> DoctorFinding {
    let detail = format!("{name} at {address} does not vote: {reason}");
    match cause {
        NonVoterCause::HeartbeatsOnly => warning(
            detail,
            "start both nodes with --host 0.0.0.0, and with the same --secret-file or, on a trusted network, --insecure",
        ),
        NonVoterCause::SeparateGroup => {
            warning(detail, "run `mutirao member join ADDRESS` on the master that should leave its own group")
        }
        _ => ok(detail),
    }
}

pub(crate) fn timed_out() -> DoctorFinding {
    problem("some checks timed out", "allow more time with --timeout")
}

pub(crate) fn remote_loopback() -> DoctorFinding {
    warning(
        "not checked: this loopback address is reachable only from the node's machine",
        "run `mutirao doctor` on that machine",
    )
}

pub(crate) fn unanswered(error: &AskError) -> DoctorFinding {
    if error.is_code(&ErrorCode::UnknownTask) {
        warning("not checked: the node does not know DOCTOR", "upgrade it, unless it is a third-party program")
    } else if error.is_denied() {
        problem(
            error,
            "join its lab with an invitation; or use --tls-ca, --tls-cert and --tls-key from the same certificate \
             authority, in this command and on all nodes",
        )
    } else if error.is_unreachable() {
        problem(error, "start the node, check its --host and --port, and allow this TCP port in the firewall")
    } else {
        problem(error, "check that the program on this port is a node, and that it is not suspended or overloaded")
    }
}

pub(crate) fn peer_list_failed(error: &AskError) -> DoctorFinding {
    let solution = if matches!(error, AskError::Connection(ConnectionError::Unencrypted(_))) {
        "pass --tls-ca, the node's secret with --secret-file, or --insecure"
    } else if error.is_denied() {
        "pass the node's secret with --secret-file, or use a client token"
    } else {
        "try again"
    };
    problem(format!("not checked: {error}"), solution)
}

/// Checks a node's advertised address. `fetch_id` asks an address for its node id. `is_on_network` means that other
/// machines are involved.
pub(crate) fn address(
    node: &DoctorAnswer,
    is_on_network: bool,
    fetch_id: impl FnOnce(&Address) -> Result<ServerId, AskError>,
) -> DoctorFinding {
    let advertised = format!("advertises {}", node.address);
    if node.address.is_wildcard() || (node.address.is_loopback() && is_on_network) {
        let solution = "set --host or --advertise to the node's network address";
        return problem(format!("{advertised}, which other machines cannot use"), solution);
    }
    match fetch_id(&node.address) {
        Ok(id) if id == node.server_id => ok(format!("{advertised}, which is reachable")),
        Ok(id) => problem(
            format!("{advertised}, but another node, {}, answers at that address", id.tag()),
            "correct its --advertise",
        ),
        Err(error) => problem(
            format!("{advertised}, but checking that address failed: {error}"),
            "correct its --advertise, or allow and forward that port",
        ),
    }
}

/// Compares a peer that is reachable from this machine with its entry in the registry of `node`.
pub(crate) fn link(entry: &NodeEntry, node: &NodeProbe, peer: &NodeProbe) -> DoctorFinding {
    let seen = format!("{} lists this node as {}", node.at, entry.status.as_str());
    match (entry.server_id.as_ref().filter(|id| **id != peer.answer.server_id), entry.status) {
        (None, Status::Alive) => ok(seen),
        (None, _) => problem(
            format!("reachable from here, but {seen}: {}", entry.reason),
            "allow TCP between the two machines, and give both the same --tls-ca or none",
        ),
        (Some(id), status) => (if status == Status::Alive { problem } else { warning })(
            format!(
                "another node answers at the address of {}, so the two share an address or one has replaced the \
                 other; {seen}",
                id.tag()
            ),
            "give each node its own --advertise; a replaced node leaves the peer list by itself after the time set \
             by --forget",
        ),
    }
}

/// The findings for a circle, such as labs that cannot reach each other.
pub(crate) fn circle(circle: &CircleView) -> Vec<DoctorFinding> {
    let with_state = |state| circle.members.iter().filter(move |member| member.state == state);
    let own =
        with_state(PairState::MutuallyUnreachable).map(|member| format!("{} and {}", circle.own_name, member.name));
    let pairs = own.chain(circle.mutually_unreachable.iter().map(|(one, other)| format!("{one} and {other}")));
    let mut found = Vec::new();
    if let Some(pairs) = abbreviated_list(pairs.collect()) {
        found.push(warning(
            format!(
                "circle {}: these pairs have no reachable port, and cannot lend to each other: {pairs}",
                circle.name
            ),
            "in one lab of each pair, open the master's port, or forward a port and run `mutirao up --advertise \
             HOST:PORT`",
        ));
    }
    if let Some(names) = abbreviated_list(with_state(PairState::Unreached).map(|member| member.name.clone()).collect())
    {
        found.push(warning(
            format!("circle {}: this lab has not reached {names} yet", circle.name),
            "these labs are probably offline; if not, one lab of each pair needs a reachable port. `mutirao invite \
             --list` lists them",
        ));
    }
    if circle.founder_unreachable {
        found.push(ok(format!(
            "circle {}: its founder {} does not answer, which affects only adding and removing members. If the founder \
             is lost without a backup, type `{PROGRAM} invite --circle NEW-NAME --uses {}` and let the members \
             join the new circle",
            circle.name,
            circle.founder,
            circle.members.len()
        )));
    }
    found
}

/// One finding for each circle among a master's neighbours. Some members are always offline, so that alone is not a
/// warning.
pub(crate) fn circle_connections(neighbours: &[NeighbourView]) -> Vec<DoctorFinding> {
    let finding = |circle: &String| {
        let members = neighbours.iter().filter(|view| view.circle.as_ref() == Some(circle));
        let (connected, others): (Vec<_>, Vec<_>) = members.partition(|view| view.is_connected);
        let mut detail = format!("circle {circle}: connected neighbours: {}", connected.len());
        if let Some(names) = abbreviated_list(others.iter().map(|view| view.name.clone()).collect()) {
            detail += &format!("; offline or unreachable: {names}");
        }
        if connected.is_empty() {
            warning(detail, "check the network; run `mutirao why NAME` to see why a neighbour is not connected")
        } else {
            ok(detail)
        }
    };
    BTreeSet::from_iter(neighbours.iter().filter_map(|view| view.circle.as_ref())).into_iter().map(finding).collect()
}

/// Lists the first few names and the number of remaining ones. `None` if there are no names.
fn abbreviated_list(mut names: Vec<String>) -> Option<String> {
    if names.len() > MAX_NAMED {
        let more = names.split_off(MAX_NAMED).len();
        names.push(format!("and {more} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

pub(crate) fn udp_state(state: UdpState) -> DoctorFinding {
    let detail = state.explanation();
    match state {
        UdpState::On | UdpState::Off | UdpState::Worker => ok(detail),
        UdpState::Unanswered => {
            warning(detail, "allow UDP between all masters in both directions, and do not mix IPv4 and IPv6")
        }
        UdpState::Taken => problem(detail, "free that UDP port and restart the node, or choose another --port"),
        UdpState::Discovery => warning(detail, "choose another --port"),
        UdpState::NoSecret => warning(detail, "give all masters a --secret-file, which encrypts packets"),
    }
}

/// Evaluates UDP connectivity. `largest` returns the size of the largest datagram that the node answers.
pub(crate) fn echoes(node: &DoctorAnswer, largest: impl FnOnce() -> Option<usize>) -> DoctorFinding {
    if node.address.socket().is_none() {
        return warning("TCP only, because UDP is not used with host names", "give --advertise an IP address");
    }
    match largest() {
        Some(MAX_DATAGRAM_BYTES) => udp_state(node.udp),
        Some(_) => problem(
            format!("small packets arrive, but those of {MAX_DATAGRAM_BYTES} bytes are lost"),
            "raise the MTU of the network to 1450, or allow IP fragments",
        ),
        None => problem(
            format!("no answer over UDP at {}, so status updates between masters are slower", node.address),
            "allow and forward this port for UDP too, or start the node with --no-udp",
        ),
    }
}

/// Evaluates a clock that is `ahead` seconds ahead of the clock of `other`, with an uncertainty of `error` seconds.
pub(crate) fn clock(ahead: f64, error: f64, other: impl Display) -> DoctorFinding {
    if ahead.abs() <= MAX_SKEW + error {
        return ok(format!("within {:.3} s of {other}", ahead.abs() + error));
    }
    let detail = format!("{:.1} s {} {other}", ahead.abs(), if ahead > 0.0 { "ahead of" } else { "behind" });
    problem(detail, "synchronise both clocks with NTP; tokens, schedules and shared values depend on them")
}

/// Evaluates a node's disk. Returns `None` if it reports neither a problem nor its free space.
pub(crate) fn disk(disk: &DiskAnswer) -> Option<DoctorFinding> {
    let Some((level, trouble)) = health::disk_trouble(disk) else {
        return disk.free.map(|_| ok("enough free space, and no write errors"));
    };
    let free_space = "free space on the disk of its state directory; the node resumes automatically";
    let (detail, solution) = match trouble {
        DiskTrouble::Full { free } => (format!("the disk is full: {} KiB are free", free >> 10), free_space),
        DiskTrouble::WritesFail => (
            "writes to the disk fail or are very slow".to_owned(),
            "see `mutirao job ls --summary` and the node's log for the error, then free space or repair the disk",
        ),
        DiskTrouble::FilesWait => {
            ("jobs are waiting, because there is no disk space for their files".to_owned(), free_space)
        }
        DiskTrouble::Low { free } => {
            (format!("only {} MiB are free, so the node does not accept job files", free >> 20), free_space)
        }
    };
    Some(at_level(level, detail, solution))
}

/// Reports a problem if a worker of this master has a full disk.
pub(crate) fn worker_disks(disk: &DiskAnswer) -> Option<DoctorFinding> {
    let solution =
        "free disk space on that worker, which then resumes automatically; `mutirao why JOB` names the worker";
    disk.worker_is_full.then(|| problem("a worker is rejecting jobs, because its disk is full", solution))
}

/// Warns if stored results are close to their size or count limit, at which they start to expire early.
pub(crate) fn retention(disk: &DiskAnswer) -> Option<DoctorFinding> {
    const WARN_FROM_PERCENT: u64 = 80;
    let (percent, limit) = (disk.kept_bytes_percent, "half of --max-bytes")
        .max((disk.kept_jobs_percent, "--keep-results, or --max-jobs for batches"));
    let detail =
        format!("results use {percent}% of their limit ({limit}); at 100%, fetched and old results expire early");
    let solution = "fetch what you need and remove old batches with `mutirao batch rm`, or raise the limit";
    (percent >= WARN_FROM_PERCENT).then(|| warning(detail, solution))
}

pub(crate) fn lost_outputs(jobs: u64) -> DoctorFinding {
    problem(
        format!("the outputs of {jobs} jobs are missing from the master's file store"),
        "run them again with --update, or remove their batches, which `mutirao batch ls` names",
    )
}

pub(crate) fn unavailable_gpu(worker: &str, gpu: &GpuOverview) -> DoctorFinding {
    let state = if gpu.status == "unavailable" { "gets no jobs" } else { "may have failed" };
    warning(
        format!("GPU {} of {worker} {state}: {}", gpu.index, gpu.fault),
        "run nvidia-smi on that machine; after a driver update or a lost card, reboot it",
    )
}

/// Warns about a worker on which jobs keep failing, using its master's description.
pub(crate) fn failing_worker(reason: String) -> DoctorFinding {
    warning(reason, "fix that machine or the jobs; `mutirao member resume NAME` then tries the worker again at once")
}

/// Returns a finding for each credential that needs renewal or, if there are none, for the next one to expire. `now` is
/// in Unix seconds.
pub(crate) fn expiry(lifetimes: &[CredentialLifetime], now: u64) -> Vec<DoctorFinding> {
    let judge = |it: &CredentialLifetime| {
        at_level(health::expiry_level(it, now, HealthDisplay::Doctor), it.describe(now), remedy(it))
    };
    let urgent: Vec<_> = lifetimes.iter().map(judge).filter(|it| it.level != FindingLevel::Ok).collect();
    match lifetimes.first() {
        Some(next) if urgent.is_empty() => vec![ok(format!("nothing needs renewal yet; {}", next.describe(now)))],
        _ => urgent,
    }
}

pub(crate) fn own_secrets(secrets: &[Bits]) -> DoctorFinding {
    match &secrets.iter().map(|it| format!("{:016x}", it.0)).collect::<Vec<_>>()[..] {
        [] => ok("has no secret"),
        [only] => ok(format!("uses the secret with the fingerprint {only}")),
        [used, others @ ..] => {
            ok(format!("uses the secret with the fingerprint {used} (also accepts {})", others.join(", ")))
        }
    }
}

/// Compares the secrets of two nodes. They are compatible if each accepts the secret that the other uses.
pub(crate) fn secrets(node: &NodeProbe, peer: &NodeProbe) -> DoctorFinding {
    let ours = &node.answer.secrets;
    let theirs = &peer.answer.secrets;
    let accepts = |one: &[Bits], other: &[Bits]| other.first().is_some_and(|used| one.contains(used));
    let both = format!("{}, but {} {}", own_secrets(theirs).detail, node.at, own_secrets(ours).detail);
    if ours.first() == theirs.first() && ours.len() == theirs.len() && ours.iter().all(|it| theirs.contains(it)) {
        own_secrets(theirs)
    } else if accepts(ours, theirs) && accepts(theirs, ours) {
        warning(both, "finish this step of the secret rotation on all nodes before you begin the next")
    } else {
        problem(both, "start all masters with a copy of the same --secret-file")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loopback_address_is_wrong_on_a_network_and_a_wildcard_everywhere() {
        let level = |advertised: &str, is_on_network| {
            let server_id = ServerId::new("a").unwrap();
            let advertised = advertised.parse().unwrap();
            let node = DoctorAnswer {
                server_id,
                address: advertised,
                clock: Default::default(),
                udp: UdpState::On,
                secrets: Vec::new(),
            };
            address(&node, is_on_network, |_| Ok(node.server_id.clone())).level
        };
        assert_eq!([level("127.0.0.1:1", false), level("192.0.2.1:1", true)], [FindingLevel::Ok; 2]);
        assert_eq!([level("127.0.0.1:1", true), level("0.0.0.0:1", false)], [FindingLevel::Problem; 2]);
    }

    #[test]
    fn a_loopback_peer_of_a_remote_node_is_not_probed() {
        use mutirao_client::question::TypedAnswer;
        fn read<T: TypedAnswer>(task: &str) -> T {
            let line = serde_json::json!({
                "TASK": task, "RESPONSE": "OK", "SERVER_ID": "a", "ADDRESS": "192.0.2.1:1", "CLOCK_MS": 0, "UDP": "ON",
                "NODES": [{"KEY": "b", "ADDRESS": "127.0.0.1:1", "STATUS": "ALIVE", "LEARNT": "configured"}], "MORE": false,
            });
            T::of(mutirao_wire::decode(line.to_string().as_bytes()).unwrap().body).unwrap()
        }
        let answer = read::<DoctorAnswer>("DOCTOR");
        let (found, receiver) = crossbeam_channel::unbounded();
        let node = NodeProbe { at: answer.address.clone(), answer, clock_offset: 0.0, clock_uncertainty: 0.0 };
        let doctor = crate::Doctor { target: node.at.clone(), timeout: Default::default(), found };
        doctor.check_peer(&read::<mutirao_wire::NodesAnswer>("NODES").nodes[0], &node);
        assert_eq!(receiver.try_iter().map(|it| it.solution).collect::<Vec<_>>(), [remote_loopback().solution]);
    }

    const HEALTHY_DISK: DiskAnswer = DiskAnswer {
        caches: None,
        writes: true,
        free: Some(1 << 40),
        files_wait: false,
        worker_is_full: false,
        kept_bytes_percent: 0,
        kept_jobs_percent: 0,
    };

    #[test]
    fn jobs_waiting_for_disk_space_are_a_problem_on_a_master_and_on_a_worker() {
        let low = DiskAnswer { free: Some(100 << 20), ..HEALTHY_DISK };
        assert_eq!(disk(&low).unwrap().detail, "only 100 MiB are free, so the node does not accept job files");
        for answer in [low, HEALTHY_DISK] {
            assert!(worker_disks(&answer).is_none());
            let waiting = disk(&DiskAnswer { files_wait: true, ..answer }).unwrap();
            assert!(waiting.level == FindingLevel::Problem && waiting.detail.starts_with("jobs are waiting"));
        }
        let worker = worker_disks(&DiskAnswer { worker_is_full: true, ..HEALTHY_DISK }).unwrap();
        assert!(worker.level == FindingLevel::Problem && worker.solution.unwrap().contains("node why JOB"));
    }

    #[test]
    fn a_disk_is_a_problem_when_it_is_full_or_refuses_to_write() {
        let level = |writes, free| disk(&DiskAnswer { writes, free, ..HEALTHY_DISK }).map(|finding| finding.level);
        let broken = [level(true, Some(0)), level(false, Some(1 << 40)), level(false, None)];
        assert_eq!(broken, [Some(FindingLevel::Problem); 3]);
        assert_eq!(
            [level(true, Some(5 << 20)), level(true, Some(1 << 40))],
            [Some(FindingLevel::Warning), Some(FindingLevel::Ok)]
        );
        assert_eq!(level(true, None), None);
    }

    #[test]
    fn a_slow_answer_is_not_taken_for_a_wrong_clock() {
        assert_eq!([0.1, 0.7].map(|error| clock(-1.5, error, "").level), [FindingLevel::Problem, FindingLevel::Ok]);
    }
}
