//! `CLIENT TRACKING`: invalidations for the keys that a client caches.

mod options;
mod tracker;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use self::options::{Mode, Options};
pub(super) use self::tracker::Tracker;
use super::Connection;
use super::subscriptions::{too_many_interests, watch_unavailable};
use crate::commands::messaging::INVALIDATIONS;
use crate::commands::{Outcome, syntax_error, word};
use crate::feed::{Interest, Mail, Mailbox, Position, Subject};
use crate::keyspace::key_of;
use crate::reply::{Protocol, Reply};

/// Returns true if the arguments of `CLIENT` are those of `CLIENT CACHING`.
pub(super) fn is_caching(args: &[Bytes]) -> bool {
    matches!(args, [_, subcommand, _] if subcommand.eq_ignore_ascii_case(b"caching"))
}

impl Connection {
    /// Runs `CLIENT TRACKING`.
    pub(super) async fn set_tracking(&mut self, state: &[u8], options: &[Bytes]) -> Outcome {
        let options = Options::parse(options, |id| self.redirect_target(id).map(drop))?;
        let redirect = options
            .redirect
            .map(|id| self.redirect_target(id))
            .transpose()?;
        match word(state).as_str() {
            "on" => self.start_tracking(options, redirect).await?,
            "off" => self.session.tracker = None,
            _ => return Err(syntax_error()),
        }
        let is_noloop = self
            .session
            .tracker
            .as_ref()
            .is_some_and(|tracker| tracker.is_noloop);
        *self.meter.commits.lock() = is_noloop.then(VecDeque::new);
        Ok(Reply::OK)
    }

    /// Returns the mailbox of a connection of the same user.
    fn redirect_target(&self, id: i64) -> Result<(i64, Arc<Mailbox>), Reply> {
        let target = self.listener.clients.find(id);
        let target = target.filter(|target| target.lock().user == Some(self.access.user()));
        let target = target.map(|target| (id, Arc::clone(&target.lock().mailbox)));
        target.ok_or_else(|| Reply::error("ERR The client ID you want redirect to does not exist"))
    }

    async fn start_tracking(
        &mut self,
        mut options: Options,
        redirect: Option<(i64, Arc<Mailbox>)>,
    ) -> Result<(), Reply> {
        let mode = options.mode(self.session.tracker.as_ref().map(|tracker| tracker.mode))?;
        let existing = self.tracked_prefixes();
        options.check_prefixes(&existing)?;
        let (feed, mut watch) = (&self.resources.feed, None);
        if mode == Mode::Broadcast {
            if options.prefixes.is_empty() && !existing.contains(&Bytes::new()) {
                options.prefixes.push(Bytes::new());
            }
            if !watch
                .insert(feed.watch_for_tracking(&self.mailbox))
                .is_running()
                .await
            {
                return Err(watch_unavailable());
            }
            if !feed.has_room(
                Subject::Prefix,
                options.prefixes.len() * Subject::Prefix.weight(b""),
            ) {
                return Err(too_many_interests());
            }
        }
        let tracker = self
            .session
            .tracker
            .get_or_insert_with(|| Box::new(Tracker::new(feed, &self.mailbox)));
        (tracker.mode, tracker.is_noloop) = (mode, options.is_noloop);
        (tracker.redirect, tracker.is_redirect_broken) = (redirect, false);
        tracker.watch = tracker.watch.take().or(watch);
        let mut started = Vec::new();
        for prefix in &options.prefixes {
            let enrollment = feed.enroll(Subject::Prefix, prefix, &self.mailbox, None);
            started.push((
                Arc::clone(&enrollment.interest),
                self.session.database.range(prefix).start,
            ));
            tracker.prefixes.push(enrollment);
        }
        feed.mark_starts(started).await;
        Ok(())
    }

    fn tracked_prefixes(&self) -> Vec<Bytes> {
        let prefixes = self
            .session
            .tracker
            .iter()
            .flat_map(|tracker| &tracker.prefixes);
        prefixes
            .map(|prefix| prefix.interest.name.clone())
            .collect()
    }

    /// Runs `CLIENT CACHING`.
    pub(super) fn set_caching(&mut self, choice: &[u8]) -> Outcome {
        let Some(tracker) = &mut self.session.tracker else {
            return Err(Reply::error(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with \
                 OPTIN or OPTOUT mode enabled",
            ));
        };
        let (choice, mode, name) = match word(choice).as_str() {
            "yes" => ("YES", Mode::OptIn, "OPTIN"),
            "no" => ("NO", Mode::OptOut, "OPTOUT"),
            _ => return Err(syntax_error()),
        };
        if tracker.mode != mode {
            return Err(Reply::error(format!(
                "ERR CLIENT CACHING {choice} is only valid when tracking is enabled in {name} mode."
            )));
        }
        tracker.is_next_exception = true;
        Ok(Reply::OK)
    }

    /// Returns the reply to `CLIENT TRACKINGINFO`.
    pub(super) fn tracking_info(&self) -> Reply {
        let mut flags = vec![(true, "off")];
        if let Some(tracker) = &self.session.tracker {
            let (mode, is_exception) = (tracker.mode, tracker.is_next_exception);
            flags = vec![
                (true, "on"),
                (mode == Mode::Broadcast, "bcast"),
                (mode == Mode::OptIn, "optin"),
                (mode == Mode::OptIn && is_exception, "caching-yes"),
                (mode == Mode::OptOut, "optout"),
                (mode == Mode::OptOut && is_exception, "caching-no"),
                (tracker.is_noloop, "noloop"),
                (tracker.is_redirect_broken, "broken_redirect"),
            ];
        }
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set);
        Reply::Map(vec![
            (
                Reply::text("flags"),
                Reply::Set(flags.map(|(_, name)| Reply::text(name)).collect()),
            ),
            (
                Reply::text("redirect"),
                Reply::Integer(self.session.redirect_id()),
            ),
            (
                Reply::text("prefixes"),
                Reply::bulks(self.tracked_prefixes()),
            ),
        ])
    }

    /// Handles the change of tracked rows by the record `at`.
    pub(super) fn on_changed(
        &mut self,
        interest: &Arc<Interest>,
        mut rows: Vec<Bytes>,
        at: Position,
    ) {
        let Some(tracker) = &mut self.session.tracker else {
            return;
        };
        let is_current = tracker
            .enrollments(&interest.name)
            .any(|current| Arc::ptr_eq(&current.interest, interest));
        let is_own = self
            .meter
            .commits
            .lock()
            .iter()
            .any(|commits| commits.contains(&at));
        rows.retain(|row| self.grants.may_read(row));
        if is_current && !is_own && !interest.began_after(at) && !rows.is_empty() {
            tracker.forget(&interest.name);
            self.invalidate(&rows);
        }
    }

    pub(super) fn invalidate(&mut self, rows: &[Bytes]) {
        let Some(tracker) = &mut self.session.tracker else {
            return;
        };
        let keys = Reply::bulks(rows.iter().map(key_of));
        let items = match &tracker.redirect {
            None => [Reply::text("invalidate"), keys],
            Some((id, target)) => {
                if target.post(Mail::Redirected(keys)) {
                    return;
                }
                tracker.is_redirect_broken = true;
                [Reply::text("tracking-redir-broken"), Reply::Integer(*id)]
            }
        };
        if self.session.protocol == Protocol::Resp3 {
            self.wire.send_push(&items, Protocol::Resp3);
        }
    }

    /// Makes the target of a redirection drop its whole cache, as this connection ends with an error.
    pub(super) fn invalidate_redirected(&self) {
        if let Some((_, target)) = self
            .session
            .tracker
            .as_ref()
            .and_then(|tracker| tracker.redirect.as_ref())
        {
            target.post(Mail::Redirected(Reply::Null));
        }
    }

    pub(super) fn send_redirected(&mut self, keys: Reply) {
        let items = match self.session.protocol {
            Protocol::Resp3 => vec![Reply::text("invalidate"), keys],
            // The client would take the message for a reply.
            Protocol::Resp2 if self.session.subscriptions.is_empty() => return,
            Protocol::Resp2 => vec![Reply::text("message"), Reply::text(INVALIDATIONS), keys],
        };
        self.wire.send_push(&items, self.session.protocol);
    }
}
