//! Keeps a command in a shared directory from applying a change again that its lost attempt may have applied.
//!
//! The observer kills such a command before it appends to or edits a file that has changed since. A command that cannot
//! be observed runs only if its user has asked for several attempts, or if it is one such as `echo`.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_process::observer::{ObserverFindings, ObserverSpec};
use mutirao_wire::cause::Cause;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::observation::unescape_path;
use mutirao_wire::quote;
use mutirao_wire::shell::ignores_directory;

use super::PreparedCommand;
use crate::{Context, Failure};

/// Covers the time for which the assignment was on its way, and the precision of timestamps.
const MARGIN: Duration = Duration::from_secs(1);

/// Two clocks drift apart by less than this fraction of the time that they measure.
const DRIFT: u32 = 1000;

impl PreparedCommand {
    /// Guards the command if it follows a lost attempt. Fails if it must not run without a guard, and cannot get one.
    pub(super) fn guard(&mut self, spec: &CommandSpec, context: &Context) -> Result<(), Failure> {
        let Some(lost) = spec.lost_attempt else { return Ok(()) };
        let dir = Path::new(spec.dir.as_deref().or(spec.caller_dir.as_deref()).unwrap_or("."));
        let is_related = |own: &Path| dir.starts_with(own) || own.starts_with(dir);
        let may_write = self.sandbox().is_none_or(|sandbox| sandbox.writable.iter().any(|own| is_related(own)));
        if !may_write {
            return Ok(());
        }
        // A sandbox reports what a command uses, but does not guard it.
        let can_guard = !spec.plain && self.sandbox().is_none() && self.is_observable();
        if can_guard && self.observer.is_none() {
            self.observer = self.observer_spec(None, context);
        }
        let (true, Some(ObserverSpec { guards_since, .. })) = (can_guard, &mut self.observer) else {
            let why = "the command may have changed files, and cannot be observed here. Check them, and run it again with \
                       `mutirao job retry`; if it is safe to repeat, submit it with --attempts";
            let is_harmless = ignores_directory(&spec.shell_line());
            return if lost.may_repeat || is_harmless { Ok(()) } else { Err(interrupted(why, context)) };
        };
        // The command may also use local disks, whose clock is this machine's.
        let now = mutirao_os::disk_time(dir).min(SystemTime::now());
        let age = Duration::from_millis(lost.age_ms) + context.0.since_arrival();
        *guards_since = Some(now.checked_sub(age + age / DRIFT + MARGIN).map_or(UNIX_EPOCH, |it| it.max(UNIX_EPOCH)));
        self.needs_whole_guard = !lost.may_repeat;
        Ok(())
    }

    /// The failure of a command that the guard has killed, or has lost sight of.
    pub(super) fn guard_failure(&self, findings: &ObserverFindings, context: &Context) -> Option<Failure> {
        let why = match &findings.repeated_edit {
            Some(path) => format!(
                "the command may already have changed {}, so it was stopped before it changed that file again. Check \
                 the file, and run the job again with `mutirao job retry`",
                quote(&unescape_path(path).to_string_lossy(), 160)
            ),
            None if self.needs_whole_guard && findings.observation.is_incomplete => {
                "the command has run again, but was only partly observed, so it may have applied a change twice. Check \
                 its files; if it is safe to repeat, submit it with --attempts"
                    .to_owned()
            }
            None => return None,
        };
        Some(interrupted(&why, context))
    }
}

fn interrupted(why: &str, context: &Context) -> Failure {
    context.0.set_cause(Cause::Interrupted);
    Failure::refused(format!("an earlier attempt was interrupted; {why}"))
}
