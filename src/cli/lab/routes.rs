//! Records a master's new address that the user has given with `--master`.

use mutirao_lab::home::Home;
use mutirao_lab::roster::{Role, Roster};
use mutirao_lab::{Outcome, routes};
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::MachineConfig;

use super::usage;
use crate::cli::node_args::AddressList;

/// Handles `--master`. Fails unless each address belongs to a master of this machine's lab, or of a neighbour that it
/// connects to.
pub(super) fn learn(home: &Home, machine: &MachineConfig, typed: &[AddressList]) -> Outcome<()> {
    for address in typed.iter().flat_map(|named| &named.0) {
        if !machine.exists() {
            Err(usage(format!(
                "--master: this machine is in no lab; `{PROGRAM} invite` on the master prints the line to join it"
            )))?;
        }
        let roster = home.load::<Roster>()?.without_circles();
        let mut neighbours = roster.inviters.keys().filter(|lab| roster.called(lab).is_some());
        if let Err(error) = routes::learn(home, machine.role, address)
            && !neighbours.any(|lab| routes::learn(&home.of_neighbour(lab), Role::Neighbour, address).is_ok())
            && !mutirao_lab::circles::learn(home, address)?
        {
            Err(format!("--master: {error}"))?;
        }
    }
    Ok(())
}
