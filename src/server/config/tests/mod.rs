//! Tests of configuration loading and its error reports.
//!
//! `reports` compares whole reports; `rules` tests every rule with a valid and an invalid value;
//! `layers` tests precedence; `apply` tests changes to a cluster; `bytes` feeds the parser
//! arbitrary input. `case` is their fixture.

mod apply;
mod bytes;
mod case;
mod layers;
mod member;
mod reports;
mod rules;
