//! Finds out which generation a program speaks.

use super::{Generation, Outcome, Role, Run};

pub(super) fn generation(run: &Run) -> Outcome<Generation> {
    if run.options.role != Some(Role::Worker) {
        run.ip.set(run.connect()?.local().ip());
    }
    Ok(if run.generation() == Generation::Auto { Generation::G2026_1 } else { run.generation() })
}
