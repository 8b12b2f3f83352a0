//! Takes the place of `mounts` on systems without mount namespaces.

use std::io;

use super::ViewSpec;

pub(crate) fn enter(_: &ViewSpec) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn update(view: &ViewSpec) -> io::Result<()> {
    enter(view)
}

pub(crate) fn leave() -> io::Result<()> {
    Ok(())
}
