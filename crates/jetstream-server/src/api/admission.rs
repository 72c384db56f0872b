//! The checks that every API call passes first: whether this server responds to it, and whether it may.

use std::sync::Arc;

use natterjack_jsapi::{ApiCall, errors};

use super::calls::{check_before_api_level, check_body, is_clustered_only};
use super::{ApiTask, Request};
use crate::directory::{MetaDirectory, StreamDirectory};

impl ApiTask {
    /// Returns the account's streams if this server handles `call`. If not, it has rejected, deferred or ignored the
    /// call, or responds in place of a missing leader.
    pub(super) fn take_responsibility(
        &mut self,
        request: &Request,
        call: &ApiCall<'_>,
    ) -> Option<StreamDirectory> {
        if self.account.jetstream.is_clustered() {
            let node = self.take_cluster_role(request, call)?;
            return Some(StreamDirectory::Meta(MetaDirectory::new(&self.account, &node)));
        }
        if is_clustered_only(call) {
            self.respond_error(request, call.response(), &errors::CLUSTER_REQUIRED);
            return None;
        }
        Some(StreamDirectory::Catalog(Arc::clone(&self.account)))
    }

    /// Rejects a call that has waited too long, needs a higher API level, whose account has no JetStream, or that
    /// breaks its body rule. Returns whether it passed.
    pub(super) fn admit(&mut self, request: &Request, call: &ApiCall<'_>) -> bool {
        let kind = call.response();
        if let Err(error) = request.check_deadline(&self.account) {
            self.respond_error(request, kind, &error);
            return false;
        }
        // In nats-server the consumer itself subscribes to its reset, so there is no response without JetStream.
        let is_reset = matches!(call, ApiCall::ConsumerReset { .. });
        if !request.is_level_supported && !is_reset {
            let checked = check_before_api_level(request, call, self.account.is_strict());
            let error = checked.err().unwrap_or(errors::REQUIRED_API_LEVEL);
            self.respond_error(request, kind, &error);
            return false;
        }
        if self.account.is_enabled() {
            request.change.iter().for_each(|change| change.start());
            let checked = check_body(request, call);
            return checked
                .inspect_err(|error| self.respond_error(request, kind, error))
                .is_ok();
        }
        // For a step-down, nats-server checks the stream before the account.
        if call.is_step_down() {
            self.respond_error(request, kind, &errors::STREAM_NOT_FOUND);
        } else if !is_reset {
            self.respond_error(request, kind, &errors::NOT_ENABLED_FOR_ACCOUNT);
        }
        false
    }
}
