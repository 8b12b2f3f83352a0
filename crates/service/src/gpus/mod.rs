//! Finds and measures a worker's NVIDIA GPUs. The scheduler decides what follows from a measurement.
//!
//! ```text
//!   nvidia_smi   runs the vendor's tool and parses its answers
//!   selection    which cards the worker offers
//!   usage        how much of a card is taken by others than our jobs
//!   known        the cards that a lab's worker had before it restarted
//!   unrequested  what jobs without a GPU see and use
//! ```
//!
//! A card keeps its unit for as long as the offer stays the same, and is recognised by its UUID.

mod known;
mod nvidia_smi;
mod selection;
#[cfg(all(test, target_os = "linux"))]
mod tests;
pub(crate) mod unrequested;
mod usage;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, mem};

pub use known::KNOWN_CARDS_FILE;
use known::{KnownCard, KnownCards};
use mutirao_wire::gpus::{GPU, Gpu, MAX_GPUS, UNMEASURED};
use mutirao_wire::needs::WorkerResources;
pub use nvidia_smi::GpuToolError;
use nvidia_smi::{CardReading, MachineReading, NvidiaSmi};
use selection::GpuSelection;
pub use unrequested::record_holder;
use usage::{OutsideUse, OwnProcesses, UsageHistory};

use crate::SlurmAllocation;
use crate::resources::{self, DEVICE_ORDER, DEVICES, DeviceIds};

/// The directory of `nvidia-smi` under WSL, which is missing from the `PATH` of an SSH session.
const WSL_TOOLS: &str = "/usr/lib/wsl/lib";

const LOST: &str = "nvidia-smi cannot find it; the card may be lost";

/// What the machine's owner allows.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GpuPolicy {
    /// `--detect-gpus`: offer the cards that are found, unless some are declared.
    pub detects: bool,
    /// `--use-busy-gpus`: treat each card as if only our jobs used it.
    pub uses_busy: bool,
}

/// Everything that determines which cards a worker offers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GpuOffer {
    policy: GpuPolicy,
    /// The count from `--has gpu=N` or from Slurm.
    declared: Option<u32>,
    /// The entries of `CUDA_VISIBLE_DEVICES`. `None` if it is not set.
    visible: Option<Vec<String>>,
    has_bus_order: bool,
    search_path: OsString,
}

impl GpuOffer {
    /// The offer of a worker in this process. `None` if it has no GPUs to measure.
    pub fn new(policy: GpuPolicy, resources: &WorkerResources) -> Option<GpuOffer> {
        let offer = GpuOffer::with_variables(policy, resources, &|name| env::var_os(name))?;
        // In an allocation, the node's other cards belong to other people.
        let is_allowed = offer.declared.is_some() || SlurmAllocation::current().is_none();
        is_allowed.then(|| GpuOffer { visible: resources::visible_devices(), ..offer })
    }

    /// Like [`GpuOffer::new`], for a worker outside Slurm that has these environment variables.
    pub fn with_variables(
        policy: GpuPolicy,
        resources: &WorkerResources,
        variable: &dyn Fn(&str) -> Option<OsString>,
    ) -> Option<GpuOffer> {
        let declared = match resources.named.all().iter().find(|(name, _)| name.as_str() == GPU) {
            // Without a count, `gpu` is a property, and jobs get no particular card.
            Some((_, count)) => Some((*count)?),
            None if policy.detects => None,
            None => return None,
        };
        Some(GpuOffer {
            policy,
            declared,
            visible: variable(DEVICES).map(|list| resources::parse_devices(&list.to_string_lossy())),
            has_bus_order: variable(DEVICE_ORDER).is_some_and(|order| order == "PCI_BUS_ID"),
            search_path: variable("PATH").unwrap_or_default(),
        })
    }

    /// Whether the cards were declared, and so are offered even without a measurement.
    pub fn is_declared(&self) -> bool {
        self.declared.is_some()
    }

    /// Makes all programs that this process starts from now on number the cards as `nvidia-smi` does, if the owner has
    /// agreed to detection.
    pub fn apply_to_programs(&self) {
        resources::set_gpus_detected(self.policy.detects);
    }

    fn find_tool(&self) -> Option<PathBuf> {
        let name = format!("nvidia-smi{}", env::consts::EXE_SUFFIX);
        let dirs = env::split_paths(&self.search_path).chain([WSL_TOOLS.into()]);
        dirs.map(|dir| dir.join(&name)).find(|path| path.is_absolute() && path.is_file())
    }

    /// The id by which jobs know a card. A declared card keeps the UUID by which its owner has named it.
    fn device_id(&self, unit: usize, card: &CardReading) -> String {
        let given = self.visible.as_ref().and_then(|entries| entries.get(unit));
        match given {
            Some(entry) if self.is_declared() && entry.parse::<u32>().is_err() => entry.clone(),
            _ => card.index.to_string(),
        }
    }
}

/// The state of a worker's cards.
#[derive(Debug, Default)]
pub struct GpuMeasurement {
    /// A card for each unit of `gpu`. Empty if none has been identified.
    pub gpus: Vec<Gpu>,
    /// The ids by which jobs know each of them.
    devices: Vec<DeviceIds>,
    /// Why cards are left out or not measured.
    pub notes: Vec<String>,
    /// What needs the owner's attention: broken cards, the tool's warnings and invalid settings.
    pub warnings: Vec<String>,
    /// Why `gpus` is not up to date.
    pub error: Option<GpuToolError>,
}

impl GpuMeasurement {
    /// Gives these cards to the jobs that this process starts from now on.
    pub fn apply_to_jobs(&self) {
        resources::set_measured_devices(self.devices.clone());
    }
}

#[derive(Default)]
struct TrackedCard {
    reading: CardReading,
    history: UsageHistory,
    outside: OutsideUse,
    /// The owner has accepted its loss.
    is_forgotten: bool,
}

/// Measures the cards of one offer after another, with at most one `nvidia-smi` at a time.
#[derive(Default)]
pub struct GpuMeter {
    offer: GpuOffer,
    tool: Option<NvidiaSmi>,
    cards: Vec<TrackedCard>,
    /// Whether an index might give a job another card than the measured one.
    needs_uuids: bool,
    known: Option<KnownCards>,
    /// The cards of an earlier process that no reading has shown yet.
    missing: Vec<KnownCard>,
}

impl GpuMeter {
    /// Creates a meter that saves its cards in `file`. After a restart, it reports each saved card as unavailable until
    /// it finds that card again.
    pub fn remembering(file: PathBuf) -> GpuMeter {
        let known = KnownCards::load(file);
        GpuMeter { missing: known.cards.clone(), known: Some(known), ..GpuMeter::default() }
    }

    /// The cards to report until the first measurement, which keep jobs off a card that may turn out to be busy.
    pub fn before_measurement(offer: &GpuOffer) -> Vec<Gpu> {
        let count = offer.find_tool().and(offer.declared).unwrap_or(0) as usize;
        let count = if count <= MAX_GPUS { count } else { 0 };
        vec![Gpu { fault: Some(UNMEASURED.to_owned()), ..Gpu::default() }; count]
    }

    /// Measures the cards, and returns within `patience`.
    ///
    /// If the tool fails, the cards keep their last state, so a busy card stays busy and a free one takes jobs. If the
    /// tool reports a driver error, detected cards take no jobs. Saved cards that are missing are listed last.
    pub fn measure(&mut self, offer: &GpuOffer, patience: Duration) -> GpuMeasurement {
        let previous = mem::replace(&mut self.offer, offer.clone());
        if (previous.declared, previous.policy.detects) != (offer.declared, offer.policy.detects) {
            self.cards.clear();
        }
        let mut result = GpuMeasurement::default();
        match self.read(patience) {
            Ok((reading, own)) => result = self.update(&reading, &own),
            Err(error) => result.error = Some(error),
        }
        if self.known.as_mut().is_some_and(KnownCards::take_reset) {
            self.forget_lost(matches!(result.error, Some(GpuToolError::Driver(_))) && !offer.is_declared());
        }
        let failure =
            result.error.as_ref().filter(|it| matches!(it, GpuToolError::Driver(_) | GpuToolError::Unanswered));
        for (unit, TrackedCard { reading, outside, is_forgotten, .. }) in self.cards.iter().enumerate() {
            let is_current = result.error.is_none() && reading.fault.is_none();
            let driver_error = match &result.error {
                Some(GpuToolError::Driver(why)) if !offer.is_declared() => Some(why.clone()),
                _ => None,
            };
            let granted = offer.device_id(unit, reading);
            let cuda = if self.needs_uuids && !reading.uuid.is_empty() { &reading.uuid } else { &granted }.clone();
            result.devices.push(DeviceIds { granted, cuda });
            result.gpus.push(Gpu {
                index: Some(reading.index),
                uuid: Some(reading.uuid.clone()).filter(|uuid| !uuid.is_empty()),
                model: Some(reading.model.clone()).filter(|model| !model.is_empty()),
                memory: reading.memory.map(|memory| memory.total),
                nominal: reading.memory.map(|memory| nominal_size(memory.total)),
                used: reading.memory.map(|memory| memory.used).and_then(|used| is_current.then_some(used)),
                load: if is_current { reading.load } else { None },
                outside: if offer.policy.uses_busy { 0 } else { outside.memory },
                is_busy: outside.is_busy && !offer.policy.uses_busy,
                is_exclusive: reading.is_exclusive,
                warning: if driver_error.is_none() { failure.map(ToString::to_string) } else { None },
                fault: driver_error.or_else(|| reading.fault.clone()),
                is_forgotten: *is_forgotten,
                ..Gpu::default()
            });
        }
        result.gpus.extend(self.missing_gpus(result.error.as_ref()));
        self.remember();
        result
    }

    /// The entries for the cards that should be there, and have never been measured.
    fn missing_gpus(&self, error: Option<&GpuToolError>) -> Vec<Gpu> {
        let (fault, warning) = match (error, self.offer.is_declared()) {
            (None, _) => (Some(LOST.to_owned()), None),
            (Some(GpuToolError::Pending), true) => (None, None),
            (Some(GpuToolError::Pending), false) => (Some(UNMEASURED.to_owned()), None),
            (Some(error), true) => (None, Some(error.to_string())),
            (Some(error), false) => (Some(error.to_string()), None),
        };
        let unknown = Gpu { fault, warning, ..Gpu::default() };
        // Without a file, a failing driver is the only sign that the machine has a card.
        let is_suspected = self.known.is_none() && self.cards.is_empty() && !self.offer.is_declared();
        if is_suspected && matches!(error, Some(GpuToolError::Driver(_))) {
            return vec![unknown];
        }
        let entry = |KnownCard { index, uuid, model }: KnownCard| Gpu {
            index: Some(index),
            uuid: Some(uuid),
            model: Some(model),
            ..unknown.clone()
        };
        self.missing.iter().cloned().map(entry).collect()
    }

    /// Stops listing the cards that are gone. Those that jobs may have had keep their units, and so do all others.
    fn forget_lost(&mut self, are_all_lost: bool) {
        self.missing.clear();
        for card in &mut self.cards {
            card.is_forgotten |= are_all_lost || card.reading.fault.as_deref() == Some(LOST);
            if card.is_forgotten {
                card.reading.fault = Some(LOST.to_owned());
            }
        }
    }

    fn remember(&mut self) {
        let Some(known) = &mut self.known else { return };
        let listed = self.cards.iter().filter(|card| !card.is_forgotten && !card.reading.uuid.is_empty());
        let cards = listed.map(|TrackedCard { reading, .. }| KnownCard {
            index: reading.index,
            uuid: reading.uuid.clone(),
            model: reading.model.clone(),
        });
        known.save(cards.chain(self.missing.iter().cloned()).collect());
    }

    fn read(&mut self, patience: Duration) -> Result<(MachineReading, [OwnProcesses; 2]), GpuToolError> {
        let tool = match &mut self.tool {
            Some(tool) => tool,
            None => {
                let program = self.offer.find_tool().ok_or(GpuToolError::Missing)?;
                self.tool.insert(NvidiaSmi::start(program).map_err(|error| GpuToolError::Unusable(error.to_string()))?)
            }
        };
        tool.read(patience)
    }

    /// Applies a reading. Returns only the notes and warnings about it.
    fn update(&mut self, reading: &MachineReading, own: &[OwnProcesses]) -> GpuMeasurement {
        let GpuSelection { cards, notes, mut warnings } = selection::select(reading, &self.offer);
        // Indices can shift when a card disappears, so a restricted offer is resolved only once.
        let may_grow = self.cards.is_empty() || !self.offer.is_declared() && self.offer.visible.is_none();
        if may_grow {
            let is_new = |card: &CardReading| !self.cards.iter().any(|known| may_be_same(&known.reading, card));
            let new = Vec::from_iter(cards.into_iter().filter(is_new));
            self.cards.extend(new.into_iter().map(|reading| TrackedCard { reading, ..TrackedCard::default() }));
        }
        self.missing.retain(|known| reading.cards.iter().all(|card| card.uuid != known.uuid));
        unrequested::record_use(&reading.cards);
        self.needs_uuids = !reading.has_cuda_indices();
        let known = Vec::from_iter(self.cards.iter().map(|card| card.reading.uuid.clone()));
        for (unit, card) in self.cards.iter_mut().enumerate() {
            // A card that was lost from the start has only an index.
            let is_it = |found: &&CardReading| match card.reading.uuid.as_str() {
                "" => found.index == card.reading.index && (found.uuid.is_empty() || !known.contains(&found.uuid)),
                uuid => found.uuid == uuid,
            };
            match reading.cards.iter().find(is_it) {
                Some(found) if found.is_mig => card.reading.fault = Some("it is in MIG mode".to_owned()),
                Some(found) => {
                    card.reading = found.clone();
                    card.is_forgotten = false;
                    let device = self.offer.device_id(unit, found);
                    card.outside = card.history.evaluate(found, &device, own, usage::is_visible);
                }
                None => {
                    card.reading.fault = Some(LOST.to_owned());
                    self.needs_uuids = true;
                }
            }
        }
        warnings.extend(reading.lost.iter().chain(&reading.complaint).map(|line| format!("nvidia-smi warns: {line}")));
        let broken = reading.cards.iter().filter(|card| card.is_broken);
        warnings
            .extend(broken.filter_map(|card| Some(format!("GPU {} is broken: {}", card.index, card.fault.as_ref()?))));
        GpuMeasurement { notes, warnings, ..GpuMeasurement::default() }
    }
}

/// The advertised size of a card that reports this much memory. Cards report less, because firmware reserves a little
/// and error correction takes a sixteenth.
fn nominal_size(total: u64) -> u64 {
    let round = total.next_multiple_of(8 << 30);
    if round - total <= round / 14 { round } else { total.next_multiple_of(1 << 30) }
}

/// Compares two cards by UUID, or by index if one has none.
fn may_be_same(one: &CardReading, other: &CardReading) -> bool {
    if one.uuid.is_empty() || other.uuid.is_empty() { one.index == other.index } else { one.uuid == other.uuid }
}
