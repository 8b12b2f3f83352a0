//! Which of this machine's GPUs its worker offers. The owner *consents* to offering them with `--detect-gpus`, which is
//! the default for a new worker.

use std::ffi::OsString;
use std::time::Duration;
use std::{fs, io};

use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_os::PROGRAM;
use mutirao_service::SlurmAllocation;
use mutirao_service::gpus::{GpuMeasurement, GpuMeter, GpuOffer, GpuPolicy, GpuToolError, KNOWN_CARDS_FILE};
use mutirao_wire::gpus::Gpu;
use mutirao_wire::needs::WorkerResources;
use mutirao_wire::text::{bytes_text, counted};

use crate::SUPERVISOR;
use crate::machine::MachineConfig;

const DETECT_OPTION: &str = "detect-gpus";
pub const DETECTS: GpuPolicy = GpuPolicy { detects: true, uses_busy: false };
/// How long `up` and `join` wait for the vendor's tool.
const PATIENCE: Duration = Duration::from_secs(8);

/// The owner's answer to `--detect-gpus`, if there is one.
pub fn consent(machine: &MachineConfig) -> Option<bool> {
    machine.worker.get(DETECT_OPTION)?.last()?.parse().ok()
}

/// What the machine's worker offers, or would offer with `--detect-gpus`.
pub fn offer_of(machine: &MachineConfig) -> Option<GpuOffer> {
    let mut resources = WorkerResources::default();
    for text in machine.worker.get("has").into_iter().flatten().flat_map(|value| value.split([',', ' '])) {
        // This fails for `memory=`, which does not matter here.
        let _: Result<(), _> = resources.named.add(text);
    }
    let variable = |name: &str| machine.environment.get(name).map(OsString::from);
    let offer = |policy| GpuOffer::with_variables(policy, &resources, &variable);
    offer(GpuPolicy { detects: consent(machine) == Some(true), ..DETECTS }).or_else(|| offer(DETECTS))
}

/// Whether the machine's GPUs are its own to offer, unlike those of a login node or a Slurm allocation.
pub fn has_own_worker(machine: &MachineConfig) -> bool {
    machine.nodes().contains(&MemberRole::Worker) && SlurmAllocation::current().is_none()
}

/// For example `2 GPUs (0: NVIDIA T400, 2 GiB; 1: NVIDIA RTX A5000, 24 GiB)`.
pub fn describe(gpus: &[Gpu]) -> String {
    let card = |gpu: &Gpu| {
        let memory = gpu.memory.map(|bytes| format!(", {}", bytes_text(bytes))).unwrap_or_default();
        let fault = if gpu.fault.is_some() { ", unavailable" } else { "" };
        format!("{}: {}{memory}{fault}", gpu.index.unwrap_or(0), gpu.model.as_deref().unwrap_or("unknown"))
    };
    format!("{} ({})", counted(gpus.len() as u64, "GPU"), Vec::from_iter(gpus.iter().map(card)).join("; "))
}

/// Makes the worker stop listing the cards that are lost. After a reboot, the first `up` only starts the machine again,
/// so it keeps them.
pub(crate) fn forget_lost(home: &LabHome, before: &MachineConfig) {
    if !before.is_up || home.is_running(SUPERVISOR) {
        // Most machines have no such file.
        let _: io::Result<()> = fs::remove_file(before.data_dir(home, MemberRole::Worker).join(KNOWN_CARDS_FILE));
    }
}

fn is_new_worker(before: &MachineConfig) -> bool {
    !before.exists() || before.role < MemberRole::Worker
}

/// Carries a new worker's consent into the options that are `restored` after its start has failed, because the next
/// attempt no longer counts as the first.
pub(crate) fn keep_first_consent(before: &MachineConfig, failed: &MachineConfig, restored: &mut MachineConfig) {
    if is_new_worker(before)
        && let Some(detects) = consent(failed)
    {
        restored.worker.insert(DETECT_OPTION.to_owned(), vec![detects.to_string()]);
    }
}

/// Makes a machine that becomes a worker for the first time offer the GPUs that it has now. Any other machine offers
/// them only with the option. Returns the lines that tell the owner, which are empty if there is nothing new.
pub(crate) fn offer_if_new(before: &MachineConfig, machine: &mut MachineConfig) -> String {
    let is_new = is_new_worker(before);
    // A start that has failed has told the owner nothing.
    let is_starting = is_new || !before.is_up;
    let is_news = match consent(machine) {
        Some(detects) => detects && (is_starting || consent(before) != Some(true)),
        None => is_starting || !machine.has_same_executable(before),
    };
    let offer = offer_of(machine).filter(|offer| !offer.is_declared());
    let (Some(offer), true) = (offer, is_news && has_own_worker(machine)) else { return String::new() };
    let GpuMeasurement { gpus, notes, warnings, error, .. } = GpuMeter::default().measure(&offer, PATIENCE);
    let mut text = String::from_iter(warnings.iter().chain(&notes).map(|note| format!("GPUs: {note}.\n")));
    let has_agreed = consent(machine).is_some();
    text += &match error {
        Some(error) if has_agreed => format!("No GPU is offered yet, because {error}.\n"),
        Some(GpuToolError::Missing) => String::new(),
        Some(error) => {
            format!("No GPU is offered, because {error}. To change that, type `{PROGRAM} up --detect-gpus`.\n")
        }
        None if gpus.is_empty() => String::new(),
        None if is_new || has_agreed => {
            machine.worker.insert(DETECT_OPTION.to_owned(), vec!["true".to_owned()]);
            format!("The lab's jobs can use {}, unless you add --detect-gpus=false.\n", describe(&gpus))
        }
        None => format!("This machine has {}. To offer them, type `{PROGRAM} up --detect-gpus`.\n", describe(&gpus)),
    };
    text
}
