//! `$JS.API.INFO`: usage and limits of the account.

use natterjack_jsapi::response;

use super::{ApiTask, Request};

impl ApiTask {
    pub(super) async fn account_info(&mut self, request: &Request) {
        self.account.wait_for_state().await;
        let info = self.account.info();
        let mut out = Vec::new();
        response::record(&mut out, "account_info_response", &info);
        self.respond(request, &out);
    }
}
