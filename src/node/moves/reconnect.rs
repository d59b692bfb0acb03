//! `kat-agent reconnect`: gives the running node the new address of another node.
//!
//! The command changes no data and no membership, and an address that is wrong does no harm: only
//! a member of this cluster, with a certificate of its CA, is ever dialled.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::search::{AnnouncementOutcome, run_announcement_round};
use crate::context::node::NodeContext;
use kat_proto::endpoint::{Endpoint, Socket};
use kat_proto::ids::MemberId;
use kat_server::errors::{Kind, Report};
use kat_server::member::status::reason;

/// The admin socket route of `kat-agent reconnect`.
pub const ROUTE: &str = "/reconnect";

/// The result of `kat-agent reconnect`: which members the node can reach now.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Reconnection {
    /// The other members.
    pub nodes: Vec<ReconnectedPeer>,
    /// Whether this node and the members that responded are a majority of the voters.
    pub has_majority: bool,
}

/// Another member of the cluster, and where `kat-agent reconnect` reached it.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReconnectedPeer {
    pub name: String,
    /// The peer URL at which the member responded; `None` if it did not respond.
    pub url: Option<String>,
}

/// Handles `kat-agent reconnect`: announces this node at `addresses` and at all known URLs.
pub(crate) async fn handle_reconnect(
    local: &NodeContext,
    addresses: &[String],
) -> Result<Reconnection, Report> {
    let me = local.replica.identity().member;
    let members = local.replica.reader().members();
    // Each address is tried with every peer port that the cluster is known to use.
    let listed = members.iter().flat_map(|member| &member.peer_ur_ls);
    let ports = listed.filter_map(|url| Endpoint::parse(url).ok()?.port());
    let ports: BTreeSet<u16> = ports.chain([local.config.spec.etcd_peer_port]).collect();
    let mut given = Vec::new();
    for address in addresses {
        given.extend(candidate_peer_urls(address, &ports)?);
    }

    let contacts = run_announcement_round(local, given.clone()).await;
    // The round also contacts the known URLs, but the command fails unless another member answers
    // at one of the operator's addresses.
    let tried: Vec<_> = contacts.iter().filter(|contact| given.contains(&contact.url)).collect();
    if !tried.iter().any(|contact| contact.member.as_ref().is_ok_and(|member| *member != me)) {
        return Err(no_peer_found_error(addresses, &tried));
    }

    let url_of = |id: u64| {
        let found = contacts.iter().find(|contact| contact.member == Ok(MemberId(id)));
        found.map(|contact| contact.url.clone())
    };
    let voters = members.iter().filter(|member| !member.is_learner);
    let up = voters.clone().filter(|voter| voter.id == me.0 || url_of(voter.id).is_some());
    let has_majority = up.count() > voters.count() / 2;

    let others = members.iter().filter(|member| member.id != me.0);
    let mut nodes: Vec<_> = others
        .map(|member| match member.name.as_str() {
            "" => ReconnectedPeer { name: MemberId(member.id).to_string(), url: url_of(member.id) },
            name => ReconnectedPeer { name: name.to_owned(), url: url_of(member.id) },
        })
        .collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Reconnection { nodes, has_majority })
}

fn no_peer_found_error(addresses: &[String], tried: &[&AnnouncementOutcome]) -> Report {
    let line = |contact: &&AnnouncementOutcome| match &contact.member {
        Ok(_) => format!("{}: it is this node", contact.url),
        Err(why) => format!("{}: {}", contact.url, reason(why)),
    };
    let why = match tried {
        [] => "that is the address of this node".to_owned(),
        tried => tried.iter().map(line).collect::<Vec<_>>().join("\n"),
    };
    let what = format!("no other node of this cluster answers at {}", addresses.join(", "));
    let fix = "kat-agent status   on another node shows its address; nothing was changed";
    Kind::UNREACHABLE.report(what, fix).because(why)
}

/// Returns the peer URLs to try for an address, which is a host, a host and port, or a URL. The
/// cluster's peer ports are always tried, because the operator may have copied another port.
fn candidate_peer_urls(address: &str, peer_ports: &BTreeSet<u16>) -> Result<Vec<String>, Report> {
    let text = address.trim().trim_end_matches('/');
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    // `ip address` prints the length of the prefix too.
    let bare = text.split_once('/').filter(|(_, bits)| bits.parse::<u8>().is_ok());
    // Port 0 stands for an address without a port, and is dropped below.
    let socket = match bare.map_or(text, |(ip, _)| ip).parse::<IpAddr>() {
        Ok(ip) => Some(Socket::Tcp(ip.to_string(), 0)),
        Err(_) => Endpoint::parse_or_port(&format!("https://{text}"), 0).ok().map(|it| it.socket),
    };
    let (host, port) = match socket {
        Some(Socket::Tcp(host, port)) if !host.is_empty() => (host, port),
        _ => {
            let fix = "give the IP address or the name of another node, such as 192.0.2.11";
            return Err(Report::usage(format!("{address:?} is not an address"), fix));
        }
    };

    let ports = peer_ports.iter().copied().chain([port]).filter(|port| *port != 0);
    let mut urls = Vec::new();
    for port in ports.collect::<BTreeSet<_>>() {
        let url = Endpoint { is_secure: true, socket: Socket::Tcp(host.clone(), port) };
        // On loopback, a peer may listen without TLS.
        if url.is_local() {
            urls.push(Endpoint { is_secure: false, ..url.clone() }.to_string());
        }
        urls.push(url.to_string());
    }
    Ok(urls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_read_in_the_forms_in_which_tools_print_it() {
        let read = |text: &str| candidate_peer_urls(text, &BTreeSet::from([2380]));
        for text in ["192.0.2.1", "192.0.2.1/24", "192.0.2.1:2380", "https://192.0.2.1:2380/"] {
            assert_eq!(read(text).unwrap(), ["https://192.0.2.1:2380"], "{text}");
        }
        for text in ["2001:db8::1", "2001:DB8:0::1/64", "[2001:db8::1]", "[2001:db8::1]:2380"] {
            assert_eq!(read(text).unwrap(), ["https://[2001:db8::1]:2380"], "{text}");
        }
        assert_eq!(read("https://b:9115").unwrap(), ["https://b:2380", "https://b:9115"]);
        for text in ["", ":2380", "a b", "b:port", "https://b/path"] {
            assert_eq!(read(text).unwrap_err().exit, 2, "{text}");
        }
    }
}
