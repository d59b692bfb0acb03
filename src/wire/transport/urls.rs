//! [`PeerUrls`]: the peer URLs of a member, and which of them is used.

use parking_lot::Mutex;

/// A member's peer URLs, and which of them is in use.
#[derive(Debug, Default)]
pub(super) struct PeerUrls(Mutex<PeerUrlsState>);

#[derive(Debug, Default)]
struct PeerUrlsState {
    /// The member's URLs according to the member list.
    listed: Vec<String>,
    /// The URLs to dial: the listed URLs, or those to which the member has moved since.
    urls: Vec<String>,
    used: usize,
}

impl From<Vec<String>> for PeerUrls {
    fn from(urls: Vec<String>) -> PeerUrls {
        PeerUrls(Mutex::new(PeerUrlsState { listed: urls.clone(), urls, used: 0 }))
    }
}

impl PeerUrls {
    /// Sets the URLs from the member list. If they have changed, they also replace any override
    /// that `relocate` has set.
    pub(super) fn set_from_member_list(&self, urls: &[String]) {
        let mut list = self.0.lock();
        if list.listed != urls {
            *list = PeerUrlsState { listed: urls.to_vec(), urls: urls.to_vec(), used: 0 };
        }
    }

    /// Dials the `new` URLs until the member's URLs in the member list change. Returns false, and
    /// changes nothing, if the dialled URLs are no longer the `old` ones.
    pub(super) fn relocate(&self, old: &[String], new: &[String]) -> bool {
        let mut list = self.0.lock();
        let is_unchanged = list.urls.iter().all(|url| old.contains(url));
        if is_unchanged {
            list.urls = new.to_vec();
            list.used = 0;
        }
        is_unchanged
    }

    /// Returns all URLs, starting with the URL in use.
    pub(super) fn all(&self) -> Vec<String> {
        let list = self.0.lock();
        let mut urls = list.urls.clone();
        urls.rotate_left(list.used);
        urls
    }

    /// Returns the URL in use; `None` if the member has no URLs.
    pub(super) fn current_url(&self) -> Option<String> {
        let list = self.0.lock();
        list.urls.get(list.used).cloned()
    }

    /// Records that `url` has failed, and switches to the next URL if `url` is still in use.
    pub(super) fn on_url_failed(&self, url: &str) {
        let mut list = self.0.lock();
        if list.urls.get(list.used).is_some_and(|used| used == url) {
            list.used = (list.used + 1) % list.urls.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_failure_the_next_url_is_used() {
        let urls = PeerUrls::default();
        assert_eq!(urls.current_url(), None);
        urls.on_url_failed("a");
        let list = |names: &[&str]| names.iter().map(ToString::to_string).collect::<Vec<_>>();
        urls.set_from_member_list(&list(&["a", "b"]));
        urls.on_url_failed("a");
        urls.on_url_failed("a");
        assert_eq!(urls.all(), ["b", "a"], "the second report was about the old one");
        urls.set_from_member_list(&list(&["a", "b"]));
        assert_eq!(urls.current_url().as_deref(), Some("b"));
        urls.set_from_member_list(&list(&["c"]));
        urls.on_url_failed("c");
        assert_eq!(urls.current_url().as_deref(), Some("c"));
    }
}
