//! Simulated programs that are not nodes: clients, and masters and workers of other authors.

use mutirao_wire::time::Time;
use serde_json::Value;

use super::context::{Check, Context};
use super::network::Arrival;

/// A simulated program. It calls machines and sends bytes through the [`Context`], and reports what it is told to its
/// oracle there.
pub(super) trait Actor {
    /// When it acts next if nothing arrives.
    fn deadline(&self) -> Option<Time>;

    /// Acts, because its deadline has come.
    fn tick(&mut self, context: &mut Context) -> Check;

    /// Handles what the network delivers.
    fn arrival(&mut self, arrival: Arrival, context: &mut Context) -> Check;

    /// Handles the end of the faults.
    fn calm(&mut self, context: &mut Context);

    /// What it still waits for after the faults, for people. `None` if the world may end.
    fn missing(&self) -> Option<String> {
        None
    }
}

/// Takes the first complete line from received bytes; `null` if it is not JSON.
pub(super) fn take_line(read: &mut Vec<u8>) -> Option<Value> {
    let end = read.iter().position(|byte| *byte == b'\n')?;
    let line: Vec<u8> = read.drain(..=end).collect();
    Some(serde_json::from_slice(&line).unwrap_or(Value::Null))
}
