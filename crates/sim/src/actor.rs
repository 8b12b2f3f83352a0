//! Simulated programs that are not nodes: clients, and third-party masters and workers.

use mutirao_wire::time::Time;
use serde_json::Value;

use super::context::{InvariantResult, SimContext};
use super::network::NetworkEvent;

/// A simulated program. It uses the [`SimContext`] to connect to machines, to send bytes, and to report received
/// answers to its oracle.
pub(super) trait SimActor {
    /// When the actor next acts if nothing arrives.
    fn deadline(&self) -> Option<Time>;

    /// Called when the actor's deadline is reached.
    fn tick(&mut self, context: &mut SimContext) -> InvariantResult;

    /// Handles a network event.
    fn on_arrival(&mut self, arrival: NetworkEvent, context: &mut SimContext) -> InvariantResult;

    /// Called when fault injection stops.
    fn on_faults_stopped(&mut self, _context: &mut SimContext) {}

    /// Describes what the actor is still waiting for after faults have stopped. `None` if the run may end.
    fn waiting_for(&self) -> Option<String> {
        None
    }
}

/// Removes the first complete line from the buffer and parses it. Invalid JSON yields `null`.
pub(super) fn take_line(buffer: &mut Vec<u8>) -> Option<Value> {
    let end = buffer.iter().position(|byte| *byte == b'\n')?;
    let line: Vec<u8> = buffer.drain(..=end).collect();
    Some(serde_json::from_slice(&line).unwrap_or(Value::Null))
}
