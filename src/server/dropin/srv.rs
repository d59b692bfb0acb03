//! [`SrvDiscovery`]: a member without data finds the members of its cluster in DNS SRV records.
//!
//! The records take the place of `--initial-cluster`. A record is this member's if it has the
//! address and the port of an advertised peer URL. The other members get numbers as names, until
//! they publish their own. IDs are derived from the URLs alone, so they equal etcd's.

use std::io;
use std::net::SocketAddr;

use super::dns::SrvDomain;
use super::flag_error::FlagError;
use super::flags::find_flag;
use super::parse::Flags;
use crate::errors::{Kind, Report};
use crate::member::NamedMembers;
use kat_proto::endpoint::{Endpoint, Socket};

/// The settings of DNS discovery: the SRV domain, and this member's name and peer URLs.
#[derive(Clone, Debug)]
pub(super) struct SrvDiscovery {
    domain: SrvDomain,
    name: String,
    advertised: Vec<String>,
    is_joining: bool,
}

/// A peer URL, and the resolved address by which it is compared.
type ResolvedUrl = (Endpoint, SocketAddr);

impl SrvDiscovery {
    /// Reads the DNS discovery flags. Returns `None` if `--discovery-srv` is empty.
    pub(super) fn from_flags(
        flags: &Flags,
        advertised: &[String],
    ) -> Result<Option<SrvDiscovery>, FlagError> {
        let name = flags.string_value("discovery-srv");
        let suffix = flags.string_value("discovery-srv-name");
        let initial = flags.string_value("initial-cluster");
        // In a configuration file, the default of `initial-cluster` counts as no value.
        let is_default =
            flags.is_file && find_flag("initial-cluster").is_some_and(|it| it.default == initial);
        let has_other = (flags.is_given("initial-cluster") && !initial.is_empty() && !is_default)
            || !flags.string_value("discovery-endpoints").is_empty();

        if name.is_empty() {
            if suffix.is_empty() || has_other || flags.is_file {
                return Ok(None);
            }
            return Err(FlagError::new("--discovery-srv-name needs --discovery-srv"));
        }
        if has_other {
            return Err(FlagError::new(
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                 \"discovery-endpoints\" or \"discovery-srv\"",
            ));
        }

        Ok(Some(SrvDiscovery {
            domain: SrvDomain { name: name.to_owned(), suffix: suffix.to_owned() },
            name: flags.string_value("name").to_owned(),
            advertised: advertised.to_vec(),
            is_joining: flags.string_value("initial-cluster-state") == "existing",
        }))
    }

    /// Looks up the cluster's members in the SRV records.
    pub(super) async fn discover_members(&self) -> Result<NamedMembers, Report> {
        self.look_up_members().await.map_err(|why| {
            let secure = self.domain.service_name("etcd-server", true);
            let plain = self.domain.service_name("etcd-server", false);
            let fix = format!(
                "publish an SRV record for each peer URL of each member, as {secure} for https \
                 and {plain} for http, and check --initial-advertise-peer-urls"
            );
            let report = Kind::STORE.report("cannot find the members in DNS", fix);
            report.because(format!("error setting up initial cluster: {why}"))
        })
    }

    /// Looks up the SRV records of the peers, and returns the initial members with their URLs.
    async fn look_up_members(&self) -> Result<NamedMembers, String> {
        let mut own = Vec::new();
        for url in &self.advertised {
            let endpoint = Endpoint::parse(url).map_err(|why| format!("{why}: {url}"))?;
            own.push(resolve_url(endpoint).await.map_err(|why| format!("lookup {url}: {why}"))?);
        }

        let mut found = Vec::new();
        for record in self.domain.look_up_records("etcd-server").await? {
            let url = record.endpoint.to_string();
            match resolve_url(record.endpoint).await {
                Ok(resolved) => found.push(resolved),
                // etcd skips the record too, and all members must derive the same cluster ID.
                Err(error) => tracing::warn!(url, %error, "failed to resolve during SRV discovery"),
            }
        }

        let members = self.assign_member_names(&own, &found)?;
        for (name, urls) in &members {
            for url in urls {
                let node = format!("{name}={url}");
                tracing::info!(node, "got bootstrap from DNS for etcd-server");
            }
        }
        Ok(members)
    }

    /// Assigns the records' URLs to member names: this member's name, or a number. As in etcd, URLs
    /// with and without TLS are numbered separately, because a member may have one of each.
    fn assign_member_names(
        &self,
        own: &[ResolvedUrl],
        found: &[ResolvedUrl],
    ) -> Result<NamedMembers, String> {
        let mut members = NamedMembers::new();
        let mut missing = format!("cannot find local etcd member {:?} in SRV records", self.name);
        for is_secure in [true, false] {
            let numbers = (0_usize..).map(|number| number.to_string());
            let mut numbers = numbers.filter(|number| *number != self.name);
            for (url, address) in found.iter().filter(|(url, _)| url.is_secure == is_secure) {
                // A record is this member's if it resolves to the address of an advertised URL.
                let name = match own.iter().find(|(_, own)| own == address) {
                    Some((own, _)) if own.is_secure != is_secure => {
                        missing += &format!(": {url} has scheme mismatch with expected peer {own}");
                        continue;
                    }
                    Some(_) => self.name.clone(),
                    None => numbers.next().unwrap_or_default(),
                };
                members.entry(name).or_default().push(url.to_string());
            }
        }

        for urls in members.values_mut() {
            urls.sort_unstable();
        }
        let urls = members.get(&self.name).ok_or(missing)?;
        if !self.is_joining && urls.len() != own.len() {
            let urls = urls.join(",");
            let advertised = self.advertised.join(",");
            return Err(format!(
                "the SRV records have {urls} for this member, but --initial-advertise-peer-urls \
                 is {advertised}"
            ));
        }

        let mut all: Vec<_> = members.values().flatten().collect();
        all.sort_unstable();
        if let Some(pair) = all.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("the SRV records have duplicate url {}", pair[0]));
        }
        Ok(members)
    }
}

/// Resolves a URL's host to its first IPv4 address, or else to its first address.
async fn resolve_url(url: Endpoint) -> io::Result<ResolvedUrl> {
    let Socket::Tcp(host, port) = &url.socket else {
        return Err(io::Error::other("a unix socket has no SRV record"));
    };
    let found = tokio::net::lookup_host((host.replacen("%25", "%", 1), *port)).await?;
    let found = found.map(|address| SocketAddr::new(address.ip().to_canonical(), *port));
    let address = found.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
    Ok((url, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn srv(arguments: &[&str]) -> Result<Option<SrvDiscovery>, FlagError> {
        let owned: Vec<String> = arguments.iter().map(|&word| word.to_owned()).collect();
        SrvDiscovery::from_flags(&Flags::parse(&owned)?, &[])
    }

    /// Names the members for the one that advertises `http://own:1`. The port is the address.
    fn named(name: &str, found: &[&str]) -> Result<String, String> {
        let resolved = |url: &&str| {
            let address = SocketAddr::from(([127, 0, 0, 1], url[url.len() - 1..].parse().unwrap()));
            (Endpoint::parse(url).unwrap(), address)
        };
        let srv = srv(&["--discovery-srv=a.test", "--name", name]).unwrap().unwrap();
        let found: Vec<_> = found.iter().map(resolved).collect();
        srv.assign_member_names(&[resolved(&"http://own:1")], &found)
            .map(|members| format!("{members:?}"))
    }

    #[test]
    fn a_member_finds_itself_by_address_and_numbers_the_others() {
        let found = ["http://b:2", "http://a:1", "http://c:3"];
        let members = r#"{"0": ["http://b:2"], "1": ["http://c:3"], "a": ["http://a:1"]}"#;
        assert_eq!(named("a", &found).unwrap(), members);
        let members = r#"{"0": ["http://a:1"], "1": ["http://b:2"], "2": ["http://c:3"]}"#;
        assert_eq!(named("0", &found).unwrap(), members);
    }

    #[test]
    fn records_that_do_not_fit_the_member_are_refused() {
        for (found, why) in [
            (&["http://b:2"] as &[&str], "cannot find local etcd member \"a\" in SRV records"),
            (&["https://a:1"], "https://a:1 has scheme mismatch with expected peer http://own:1"),
            (&["http://a:1", "http://b:1"], "have http://a:1,http://b:1 for this member"),
            (&["http://a:1", "http://b:2", "http://b:2"], "duplicate url http://b:2"),
        ] {
            let refused = named("a", found).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn only_one_way_to_bootstrap_may_be_given() {
        for other in ["--initial-cluster=a=http://a:1", "--discovery-endpoints=a:1"] {
            let refused = srv(&["--discovery-srv=a.test", other]).unwrap_err();
            assert!(refused.text.starts_with("multiple discovery or bootstrap flags"), "{other}");
            assert!(srv(&["--discovery-srv-name=b", other]).unwrap().is_none());
        }
        assert!(srv(&["--discovery-srv=a.test", "--initial-cluster="]).unwrap().is_some());
        assert!(srv(&["--discovery-srv-name=b"]).is_err());
    }
}
