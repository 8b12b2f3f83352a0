//! `MEMBERS` with `EXERCISE`: asks a master whether it has only ever been used for classroom exercises, that is, has
//! never had a secret or user data.

use crate::declaration::declare::declare;
use crate::{GroupId, ServerId};

declare! {
    /// A `MEMBERS` request with `EXERCISE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExerciseQuery {
        /// `EXERCISE`: true asks whether the master ever had a secret or user data. False asks for the usual answer.
        pub exercise: bool = "EXERCISE",
    }

    /// The answer to `MEMBERS` with `EXERCISE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ExerciseAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `GROUP`: the name of the master's group.
        pub group: String = "GROUP",
        /// `GROUP_ID`. Omitted if the master has no group.
        pub group_id: Option<GroupId> = "GROUP_ID",
        /// `EXERCISE`: true if the master has never had a secret, settings, locks, apps or users' shared values.
        pub exercise: bool = "EXERCISE",
    }
}
