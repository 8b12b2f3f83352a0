//! Decides what happens to a successful job when its command is repeated. A result must never be stale, and an edit must
//! never be applied twice.
//!
//! After a stopped or partly failed run, the first rule that applies decides:
//!
//! 1. Nothing that the job has used has changed: it is kept.
//! 2. It ran within the last 20 hours: its changes are taken back, and it runs again on the old versions.
//! 3. Otherwise a job that has only written outputs runs again, because this may be a daily run. Any other is refused.
//!
//! After a complete update, the second rule has no deadline.

/// How a job's command is repeated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Repetition {
    /// The same command, after a stopped or partly failed run. A *long-lived* run can be resumed after 20 hours.
    Resume { is_long_lived: bool },
    /// `--update`, after a stopped or partly failed run.
    Update,
    /// `--update`, after a complete update of the same batch.
    NextUpdate,
}

/// What a job has done to the user's files.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum JobEffect {
    WroteOutputs,
    /// It has edited or removed the file that is its input value.
    EditedOwnValue,
    ReplacedOtherFiles,
}

/// The state of the files that a job has edited or, if it has edited none, of its outputs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum FilesState {
    /// Nobody else has changed them.
    AsLeft,
    /// They are back at their old versions, as after an undo.
    AsBefore,
    EditedSince,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FinishedJob {
    pub effect: JobEffect,
    pub files: FilesState,
    /// Whether something that it was sent may have changed, apart from the run's own outputs and the files that only
    /// other jobs name.
    pub is_changed: bool,
    /// Whether its files were saved within the last 20 hours.
    pub is_recent: bool,
    /// Whether it is known to have written its files anew, so that their old versions do not matter.
    pub only_overwrites: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Keep,
    /// Submit it like a new job. A resumed run or an update may still find an identical one in the batch.
    Run,
    /// Take its changes back first. If that is impossible, it is refused.
    RunOnOldVersions,
    /// Start nothing, and let the user choose.
    Refuse,
}

pub(super) fn decide(repetition: Repetition, job: FinishedJob) -> Verdict {
    use JobEffect::{EditedOwnValue, ReplacedOtherFiles, WroteOutputs};
    let FinishedJob { effect, files, is_changed, is_recent, only_overwrites } = job;
    let may_keep = match repetition {
        Repetition::Resume { is_long_lived } => {
            is_recent || effect == EditedOwnValue || (is_long_lived && effect == ReplacedOtherFiles)
        }
        _ => true,
    };
    match (repetition, files, effect) {
        (_, FilesState::AsBefore, _) => Verdict::Run,
        // An update does not send a job's earlier outputs, and compares the rest with the batch.
        (Repetition::Update | Repetition::NextUpdate, _, WroteOutputs) => Verdict::Run,
        (_, FilesState::AsLeft, _) if !is_changed && may_keep => Verdict::Keep,
        (Repetition::NextUpdate, FilesState::AsLeft, _) if !only_overwrites => Verdict::RunOnOldVersions,
        (Repetition::NextUpdate, ..) | (_, FilesState::EditedSince, WroteOutputs) => Verdict::Run,
        // A day later, a changed file is a new input.
        (_, FilesState::EditedSince, EditedOwnValue) if !is_recent => Verdict::Run,
        (_, FilesState::EditedSince, _) => Verdict::Refuse,
        _ if is_recent => Verdict::RunOnOldVersions,
        (_, _, WroteOutputs) => Verdict::Run,
        (_, _, EditedOwnValue | ReplacedOtherFiles) => Verdict::Refuse,
    }
}

#[cfg(test)]
mod tests {
    use super::FilesState::{AsBefore, AsLeft, EditedSince};
    use super::JobEffect::{EditedOwnValue, ReplacedOtherFiles, WroteOutputs};
    use super::*;

    const RESUME: Repetition = Repetition::Resume { is_long_lived: false };

    #[test]
    fn no_result_is_stale_and_no_edit_is_repeated() {
        let long_lived = Repetition::Resume { is_long_lived: true };
        for repetition in [RESUME, long_lived, Repetition::Update, Repetition::NextUpdate] {
            for effect in [WroteOutputs, EditedOwnValue, ReplacedOtherFiles] {
                for files in [AsLeft, AsBefore, EditedSince] {
                    for (is_changed, is_recent) in [(false, false), (false, true), (true, false), (true, true)] {
                        let job = FinishedJob { effect, files, is_changed, is_recent, only_overwrites: false };
                        match decide(repetition, job) {
                            Verdict::Keep => assert!(!is_changed && files == AsLeft, "{repetition:?} {job:?}"),
                            Verdict::Run if effect != WroteOutputs => {
                                let is_new_input = !is_recent || repetition == Repetition::NextUpdate;
                                assert!(files == AsBefore || (files == EditedSince && is_new_input), "{job:?}");
                            }
                            Verdict::RunOnOldVersions => assert!(files == AsLeft, "{job:?}"),
                            _ => {}
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_daily_run_keeps_only_the_edits_of_its_own_values() {
        let old =
            |effect| FinishedJob { effect, files: AsLeft, is_changed: false, is_recent: false, only_overwrites: false };
        let verdicts = [WroteOutputs, EditedOwnValue, ReplacedOtherFiles].map(|effect| decide(RESUME, old(effect)));
        assert_eq!(verdicts, [Verdict::Run, Verdict::Keep, Verdict::Refuse]);
    }
}
