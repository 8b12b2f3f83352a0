//! Deals with jobs that have requested no GPU, on a worker that detects its GPUs: hides the cards that others hold, and
//! notices when such a job uses a card. Like the measured cards, this state belongs to the whole process.

use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use mutirao_wire::gpus::GPU;
use mutirao_wire::needs::ResourceGrant;

use super::nvidia_smi::CardReading;
use super::usage::SMALLEST_CONTEXT;
use crate::active_run::ActiveRun;
use crate::resources::{self, BUS_ORDER, DEVICE_ORDER, DEVICES};

/// The resource grants that include a GPU. A grant is dropped when its job or app instance exits.
static HOLDERS: Mutex<Vec<Weak<ResourceGrant>>> = Mutex::new(Vec::new());
/// The runs without a GPU whose processes are checked for GPU use.
static WATCHED: Mutex<Vec<Weak<ActiveRun>>> = Mutex::new(Vec::new());

fn alive<T>(list: &Mutex<Vec<Weak<T>>>) -> MutexGuard<'_, Vec<Weak<T>>> {
    let mut list = list.lock().unwrap_or_else(PoisonError::into_inner);
    list.retain(|item| item.strong_count() > 0);
    list
}

fn cards_of(grant: &ResourceGrant) -> impl Iterator<Item = u32> {
    grant.units.iter().filter(|(name, _)| name.as_str() == GPU).flat_map(|(_, units)| units).copied()
}

/// Hides a grant's cards from the commands without a GPU that start while it exists.
pub fn record_holder(grant: &Arc<ResourceGrant>) {
    if cards_of(grant).next().is_some() {
        alive(&HOLDERS).push(Arc::downgrade(grant));
    }
}

/// The units that a command without a GPU must not see now, in ascending order.
pub(crate) fn held_cards() -> Vec<u32> {
    if !resources::are_gpus_detected() {
        return Vec::new();
    }
    let holders = Vec::from_iter(alive(&HOLDERS).iter().filter_map(Weak::upgrade));
    let is_held = |unit: &u32| holders.iter().any(|grant| cards_of(grant).any(|own| own == *unit));
    (0..resources::measured_devices().len() as u32).filter(is_held).collect()
}

/// Sets a command's `CUDA_VISIBLE_DEVICES` to all cards except the `held` units. Returns the ids of the hidden cards.
pub(crate) fn hide_cards(command: &mut Command, held: &[u32]) -> Vec<String> {
    if held.is_empty() {
        return Vec::new();
    }
    let devices = resources::measured_devices();
    let (hidden, visible): (Vec<_>, Vec<_>) = (0..).zip(devices.iter()).partition(|(unit, _)| held.contains(unit));
    let visible = Vec::from_iter(visible.iter().map(|(_, ids)| ids.cuda.as_str()));
    command.env(DEVICES, visible.join(",")).env(DEVICE_ORDER, BUS_ORDER);
    hidden.iter().map(|(_, ids)| ids.granted.clone()).collect()
}

/// Makes later measurements check whether the processes of a run without a GPU use one.
pub(crate) fn watch(run: &Arc<ActiveRun>) {
    if resources::are_gpus_detected() && run.grant.as_ref().is_none_or(|grant| grant.needs.gpu_count() == 0) {
        alive(&WATCHED).push(Arc::downgrade(run));
    }
}

/// Tells the watched runs which of these cards their processes compute on.
pub(super) fn record_use(cards: &[CardReading]) {
    if cards.iter().all(|card| card.processes.is_empty()) {
        return;
    }
    let runs = Vec::from_iter(alive(&WATCHED).iter().filter_map(Weak::upgrade));
    for run in runs {
        let members = run.tree().and_then(|tree| tree.upgrade()).map(|tree| tree.members()).unwrap_or_default();
        for card in cards {
            let mut computing =
                card.processes.iter().filter(|it| it.memory.is_none_or(|bytes| bytes > SMALLEST_CONTEXT));
            if computing.any(|process| members.contains(&process.pid)) {
                run.used_gpus().insert(card.index);
            }
        }
    }
}
