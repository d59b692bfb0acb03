//! Chooses a node's name: from a flag or variable, from the saved state, or from the host name.
//!
//! This module does not check whether another node has the same name.

use super::diagnose::{Problem, ProblemKind};
use super::inputs::Inputs;
use super::shape::is_dns_label;

/// The node name that is used if the host name is unusable.
const FALLBACK_NODE_NAME: &str = "kat-node";

/// Returns the node's name: `--node-name`, else `KAT_NODE_NAME`, else the saved name, else a name
/// derived from the host name.
pub(super) fn choose_node_name(inputs: &Inputs) -> Result<String, Problem> {
    let variable = inputs.environment.get("KAT_NODE_NAME").filter(|name| !name.is_empty());
    let (name, shown) = match (&inputs.node_name, variable) {
        (Some(name), _) => (name, format!("--node-name {name}")),
        (None, Some(name)) => (name, format!("KAT_NODE_NAME={name}")),
        (None, None) => {
            let kept = inputs.remembered_node_name.clone().filter(|name| is_dns_label(name));
            let host =
                || node_name_from_host(&rustix::system::uname().nodename().to_string_lossy());
            return Ok(kept.unwrap_or_else(host));
        }
    };

    if is_dns_label(name) {
        return Ok(name.clone());
    }

    // The fix suggests the given name made valid, unless that yields the fallback name.
    let near = Some(node_name_from_host(name)).filter(|near| near != FALLBACK_NODE_NAME);
    let fix = format!("for example   --node-name {}", near.as_deref().unwrap_or("node-a"));
    let why = "it must be a DNS label: 1-63 of a-z, 0-9 and -, without - at either end";
    let problem =
        Problem::new(ProblemKind::BAD_VALUE, format!("\"{name}\" is not a valid node name"), fix);
    Err(Problem { given_by: vec![shown], ..problem.because(why) })
}

/// Makes a DNS label of the first part of a host name.
fn node_name_from_host(host: &str) -> String {
    let first = host.split('.').next().unwrap_or("").to_lowercase();
    let fits = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let label: String = first.chars().map(fits).take(63).collect();
    match label.trim_matches('-') {
        "" | "localhost" => FALLBACK_NODE_NAME.to_owned(),
        label => label.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_becomes_a_label() {
        for (host, label) in [
            ("Node-A", "node-a"),
            ("node-a.example.org", "node-a"),
            ("my_box", "my-box"),
            ("", "kat-node"),
            ("localhost.localdomain", "kat-node"),
            ("--", "kat-node"),
        ] {
            assert_eq!(node_name_from_host(host), label);
        }
        assert!(is_dns_label(&node_name_from_host(&"x".repeat(100))));
    }

    #[test]
    fn a_given_name_wins_over_a_kept_one_and_is_never_changed() {
        let chosen = |flag: Option<&str>, variable: &str| {
            choose_node_name(&Inputs {
                node_name: flag.map(str::to_owned),
                environment: [("KAT_NODE_NAME".to_owned(), variable.to_owned())].into(),
                remembered_node_name: Some("c".to_owned()),
                ..Inputs::default()
            })
        };
        assert_eq!(chosen(Some("a"), "b").unwrap(), "a");
        assert_eq!(chosen(None, "b").unwrap(), "b");
        assert_eq!(chosen(None, "").unwrap(), "c");
        let problem = chosen(Some("Node_A"), "").unwrap_err();
        assert_eq!(problem.given_by, ["--node-name Node_A"]);
        assert_eq!(&*problem.fix, "for example   --node-name node-a");
    }
}
