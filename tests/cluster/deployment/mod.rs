//! `catena init`, and the deployment of its output on hosts. `tests/containers` covers the image.

mod added_files;
mod files;
mod growth;
mod hosts;
mod network;
mod package;
mod replacement;
