//! Derives what a job requires of a worker from its command and options. Clients state none of this.
//!
//! A master does it when it accepts, restores or changes a job, and keeps the result in the [`crate::Needs`] of the
//! job's class, so scheduling never reads `PARAMS`. It is not stored with the job.

use super::summary::members_of;
use crate::declaration::declare::{Sparse, declare};
use crate::needs::WorkerResources;
use crate::{JobOptions, Json, Submit, is_shell};

/// The members of `PARAMS` that another program under the name `shell` would ignore, and so give a wrong result.
const FOR_BUILTIN_SHELL: [&str; 7] =
    ["setup", "conda", "project", "datasets", "datasets_in_place", "checkpoints", "inherited"];

declare! {
    /// What a job's command and options require of a worker. The default is nothing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct ImpliedNeeds {
        /// `SHELL`: the worker must have the built-in `shell` service.
        pub shell: bool = "SHELL" as Sparse,
        /// `SETUP`: the worker runs a setup or installs an environment before the command, which takes extra time.
        pub setup: bool = "SETUP" as Sparse,
        /// `CONDA`: the worker must be able to install environments.
        pub conda: bool = "CONDA" as Sparse,
        /// `OWN_PATH`: the worker must be able to show the project at its own path.
        pub own_path: bool = "OWN_PATH" as Sparse,
        /// `CHECKPOINTS`: the worker must obey `CHECKPOINT` and `STOP_WITHIN_MS`.
        pub checkpoints: bool = "CHECKPOINTS" as Sparse,
    }
}

impl ImpliedNeeds {
    /// The implied needs of a job of any service.
    pub fn of_job(submit: &Submit, options: Option<&JobOptions>) -> ImpliedNeeds {
        let checkpoints = options.is_some_and(|options| options.stop_grace_period().is_some());
        if is_shell(&submit.service, &submit.method) {
            ImpliedNeeds { checkpoints, ..ImpliedNeeds::of_command(&submit.params) }
        } else {
            ImpliedNeeds { checkpoints, ..ImpliedNeeds::default() }
        }
    }

    /// The needs that the `PARAMS` of a command imply.
    pub fn of_command(params: &Json) -> ImpliedNeeds {
        let members = members_of(params.as_str());
        let member = |key: &str| members.get(key).map(|value| value.get());
        let has = |key: &str| member(key).is_some_and(|text| !matches!(text, "null" | "[]"));
        let project = member("project").map(members_of).unwrap_or_default();
        ImpliedNeeds {
            shell: FOR_BUILTIN_SHELL.into_iter().any(has),
            setup: has("setup") || has("conda"),
            conda: has("conda"),
            own_path: project.get("needs_own_path").is_some_and(|value| value.get() == "true"),
            checkpoints: false,
        }
    }

    /// The first of these needs that a worker does not meet.
    #[inline]
    pub fn unmet_by(self, worker: &WorkerResources) -> Option<UnmetNeed> {
        match &worker.shell {
            None if self.shell => Some(UnmetNeed::Shell),
            Some(shell) if self.conda && !shell.conda => Some(UnmetNeed::Conda),
            Some(shell) if self.own_path && !shell.own_path => Some(UnmetNeed::OwnPath),
            _ => (self.checkpoints && !worker.checkpoints).then_some(UnmetNeed::Checkpoints),
        }
    }

    /// The most specific of these needs, as the object of "the job needs". `None` if there are none.
    pub(crate) fn text(self) -> Option<&'static str> {
        [
            (self.own_path, "a worker that can show the project at its own path"),
            (self.conda, "a worker that can install environments"),
            (self.shell, "a worker with the built-in `shell` service"),
            (self.checkpoints, "a worker that supports checkpoints"),
        ]
        .into_iter()
        .find_map(|(is_needed, text)| is_needed.then_some(text))
    }
}

/// One of the [`ImpliedNeeds`] that a worker can lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnmetNeed {
    Shell,
    Conda,
    OwnPath,
    Checkpoints,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServiceName;
    use crate::software::ShellFeatures;

    fn implied(service: &str, params: &str) -> ImpliedNeeds {
        let submit = Submit::new(ServiceName::new(service).unwrap(), ServiceName::run(), Json::new(params).unwrap());
        ImpliedNeeds::of_job(&submit, None)
    }

    #[test]
    fn only_the_members_of_a_command_imply_needs() {
        let none = ImpliedNeeds::default();
        let shell = ImpliedNeeds { shell: true, ..none };
        for (params, expected) in [
            (r#"{"command":["make","setup"],"env":{"conda":"1"},"datasets":[],"project":null}"#, none),
            ("[1]", none),
            (r#"{"datasets":["a"]}"#, shell),
            (r#"{"inherited":"a"}"#, shell),
            (r#"{"project":{"root":"/a"}}"#, shell),
            (r#"{"project": {"root":"/a", "needs_own_path": true}}"#, ImpliedNeeds { own_path: true, ..shell }),
            (r#"{"setup":{}}"#, ImpliedNeeds { setup: true, ..shell }),
            (r#"{"conda":{"id":"a"}}"#, ImpliedNeeds { setup: true, conda: true, ..shell }),
        ] {
            assert_eq!((implied("shell", params), implied("other", params)), (expected, none), "{params}");
        }
    }

    #[test]
    fn a_worker_meets_them_with_its_own_fields() {
        let all = ImpliedNeeds { shell: true, setup: true, conda: true, own_path: true, checkpoints: true };
        let mut worker = WorkerResources::default();
        assert_eq!((ImpliedNeeds::default().unmet_by(&worker), all.unmet_by(&worker)), (None, Some(UnmetNeed::Shell)));
        for (conda, own_path, unmet) in
            [(false, false, UnmetNeed::Conda), (true, false, UnmetNeed::OwnPath), (true, true, UnmetNeed::Checkpoints)]
        {
            worker.shell = Some(ShellFeatures { conda, own_path, ..ShellFeatures::default() });
            assert_eq!(all.unmet_by(&worker), Some(unmet));
        }
        worker.checkpoints = true;
        assert_eq!(all.unmet_by(&worker), None);
    }
}
