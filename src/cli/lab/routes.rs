//! `node up --master ADDRESS`: tells this machine the new address of a master that has moved.

use mutirao_cli_support::CliResult;
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::routes;
use mutirao_os::PROGRAM;
use mutirao_supervisor::machine::MachineConfig;

use super::refusal;
use crate::cli::node_args::AddressList;

/// Records the master addresses given by `--master`. Fails unless each belongs to a master of this machine's lab, or of
/// a neighbour that the lab connects to.
pub(super) fn learn(home: &LabHome, machine: &MachineConfig, typed: &[AddressList]) -> CliResult<()> {
    for address in typed.iter().flat_map(|named| &named.0) {
        if !machine.exists() {
            Err(refusal(format!(
                "--master: this machine is not in a lab; `{PROGRAM} invite` on the master prints the join command"
            )))?;
        }
        let roster = home.load::<LabRoster>()?.without_circles();
        let mut neighbours = roster.inviters.keys().filter(|lab| roster.outbound_name(lab).is_some());
        if let Err(error) = routes::learn_address(home, machine.role, address)
            && !neighbours
                .any(|lab| routes::learn_address(&home.neighbour_dir(lab), MemberRole::Neighbour, address).is_ok())
            && !mutirao_lab::circles::learn_address(home, address)?
        {
            Err(format!("--master: {error}"))?;
        }
    }
    Ok(())
}
