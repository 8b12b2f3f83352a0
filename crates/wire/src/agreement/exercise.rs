//! `MEMBERS` with `EXERCISE`: a master asks another one whether it has only been used for exercises.

use crate::declaration::declare::declare;
use crate::{GroupId, ServerId};

declare! {
    /// `MEMBERS` with `EXERCISE`. Older nodes ignore the field, and give their usual answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExerciseQuery {
        /// `EXERCISE`: true asks whether the master ever had a secret or user data. False asks for the usual answer.
        pub exercise: bool = "EXERCISE",
    }

    /// The answer to `MEMBERS` with `EXERCISE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExerciseAnswer {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: name of its group.
        pub group: String = "GROUP",
        /// `GROUP_ID`. Left out if it has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `EXERCISE`: true if it never had a secret, settings, locks, apps or shared values of users.
        pub exercise: bool = "EXERCISE",
    }
}
