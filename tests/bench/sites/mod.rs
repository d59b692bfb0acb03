//! Rows of members at two sites, 100 ms and 10 Mbit/s apart. `--rows sites` selects them. They
//! take root, for network namespaces.

mod lab;
mod load;
mod rows;

pub(crate) use rows::{TITLE, rows};
