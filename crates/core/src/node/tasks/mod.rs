//! The handlers of the protocol's four basic tasks, one file for each. `routes` passes the requests here.
//!
//! | task | request in `Body` | answers |
//! |---|---|---|
//! | `HEARTBEAT` | `Heartbeat` | that this node is alive |
//! | `LOAD` | `Load` | how busy it is |
//! | `REDIRECT` | `RedirectQuestion` | which node a new client should use |
//! | `ELECT` | `ElectQuestion` | who leads the masters |

mod elect;
mod heartbeat;
mod load;
mod redirect;
