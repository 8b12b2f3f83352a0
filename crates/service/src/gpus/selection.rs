//! Decides which of the machine's cards are a worker's units of `gpu`.
//!
//! A job is told its card by index, and CUDA numbers the fastest card first unless it is told to use the bus order. Jobs
//! on measured cards are told so. That must never change which cards a declared `--has gpu=N` stands for, so if the
//! declaration cannot be matched with certainty, its cards are only counted.
//!
//! Indices are preferred because scripts parse them as integers. A job gets its card's UUID only while CUDA may skip a
//! card.

use mutirao_wire::gpus::MAX_GPUS;
use mutirao_wire::quote;

use super::GpuOffer;
use super::nvidia_smi::{CardReading, MachineReading};
use crate::resources::{DEVICE_ORDER, DEVICES};

/// The cards that a worker offers, in the order of its units.
#[derive(Debug, Default)]
pub(super) struct GpuSelection {
    pub(super) cards: Vec<CardReading>,
    /// Why cards were left out, or are not measured.
    pub(super) notes: Vec<String>,
    /// Mistakes in the owner's settings.
    pub(super) warnings: Vec<String>,
}

/// The card that an entry of `CUDA_VISIBLE_DEVICES` names: an index, or an unambiguous start of a UUID. While a card is
/// lost, an index that is not listed stands for it.
fn find(reading: &MachineReading, entry: &str) -> Option<CardReading> {
    if let Ok(index) = entry.parse::<u32>() {
        let lost = || Some(CardReading { index, fault: Some(reading.lost.clone()?), ..CardReading::default() });
        return reading.cards.iter().find(|card| card.index == index).cloned().or_else(lost);
    }
    let mut matching = reading.cards.iter().filter(|card| entry.starts_with("GPU-") && card.uuid.starts_with(entry));
    matching.next().xor(matching.next()).cloned()
}

pub(super) fn select(reading: &MachineReading, offer: &GpuOffer) -> GpuSelection {
    match offer.declared {
        None => detect(reading, offer),
        Some(count) => match match_declared(reading, offer, count as usize) {
            Ok(cards) => GpuSelection { cards, ..GpuSelection::default() },
            Err(why) => {
                GpuSelection { notes: vec![format!("the GPUs are not measured: {why}")], ..GpuSelection::default() }
            }
        },
    }
}

fn detect(reading: &MachineReading, offer: &GpuOffer) -> GpuSelection {
    let mut found = GpuSelection::default();
    match &offer.visible {
        None => found.cards.clone_from(&reading.cards),
        Some(entries) if entries.is_empty() => found.notes.push(format!("{DEVICES} hides all GPUs")),
        Some(entries) => {
            for entry in entries {
                // Like CUDA, ignore everything from the first invalid entry on.
                let Some(card) = find(reading, entry).filter(|card| !found.cards.contains(card)) else {
                    let entry = quote(entry, 64);
                    found
                        .warnings
                        .push(format!("{DEVICES} is ignored from `{entry}` on, which is no further whole GPU"));
                    break;
                };
                found.cards.push(card);
            }
        }
    }
    for card in found.cards.extract_if(.., |card| card.is_mig) {
        found.notes.push(format!(
            "GPU {} is in MIG mode; to offer its instances, list their UUIDs in {DEVICES} and use --has gpu=COUNT",
            card.index
        ));
    }
    found.cards.truncate(MAX_GPUS);
    found
}

fn match_declared(reading: &MachineReading, offer: &GpuOffer, count: usize) -> Result<Vec<CardReading>, String> {
    if count > MAX_GPUS {
        return Err(format!("there are more than {MAX_GPUS}"));
    }
    let entries = offer.visible.clone().unwrap_or_else(|| (0..count).map(|index| index.to_string()).collect());
    let mut cards = Vec::new();
    for entry in entries.iter().take(count) {
        cards.push(match find(reading, entry) {
            Some(card) if card.is_mig => return Err(format!("GPU {} is in MIG mode", card.index)),
            Some(card) if cards.contains(&card) => return Err(format!("{DEVICES} lists a GPU twice")),
            Some(card) => card,
            None => return Err(format!("nvidia-smi lists no GPU `{}`", quote(entry, 64))),
        });
    }
    let has_indices = entries.iter().any(|entry| entry.parse::<u32>().is_ok());
    let are_alike = reading.cards.iter().all(|card| card.model == reading.cards[0].model);
    let are_all_offered = reading.cards.iter().all(|card| cards.contains(card));
    if has_indices && !(are_alike || are_all_offered || offer.has_bus_order || offer.policy.detects) {
        return Err(format!(
            "the cards differ, so CUDA may number them differently from nvidia-smi; set {DEVICE_ORDER}=PCI_BUS_ID, or \
             add --detect-gpus"
        ));
    }
    Ok(cards)
}
