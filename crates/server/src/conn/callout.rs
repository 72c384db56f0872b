//! Auth callout: asks a service about a client, and lets the client in or refuses it as the service answers.

use std::sync::Arc;

use natterjack_auth::jwt::Admission;
use natterjack_auth::jwt::callout::{Approval, Service};
use natterjack_proto::Connect;

use super::CloseReason;
use super::login::{Asked, Cause, PendingLogin};
use super::session::Session;
use super::token::LoginEnd;
use crate::callout::Inquiry;
use crate::callout::applicant::{Applicant, approved, home};
use crate::system;

impl Session {
    fn applicant(&self) -> Applicant<'_> {
        Applicant {
            server: &self.server,
            live: &self.live,
            conn: &self.conn,
            nonce: &self.nonce,
            kind: self.conn.connection_type(),
            endpoint: self.live.endpoint_of(&self.conn),
            is_leaf: false,
            is_proxied: self.passage.is_trusted(),
        }
    }

    /// Asks `service` to decide about the client. In operator mode `admission` holds the claims of the client's token.
    pub(super) fn ask_service(
        &mut self,
        service: Service,
        admission: Option<&Admission>,
        connect: Connect,
        cause: Cause,
    ) {
        let approved = self.conn.facts.lock().approval.clone();
        let stands = approved.is_some_and(|approval| {
            let home = home(&self.live, &approval.identity.account);
            approval.stands(&service, home.as_ref())
        });
        if cause == Cause::Reload && stands {
            return;
        }
        let Some(inquiry) = self.applicant().inquire(service, admission, &connect) else {
            return self.refuse_credentials(&connect, CloseReason::AuthenticationFailure);
        };
        // The service's timeout replaces the login timeout.
        self.auth_deadline = None;
        self.login = Some(Box::new(PendingLogin::new(
            connect,
            cause,
            Asked::Service(inquiry),
        )));
    }

    /// Lets the client in or refuses it, as `answer` of the service says; `None` means the service timed out.
    pub(super) fn on_service_answer(
        &mut self,
        inquiry: &Inquiry,
        answer: Option<&[u8]>,
        connect: Connect,
        cause: Cause,
    ) {
        let account = inquiry.question.service().account();
        let rejection = match self.applicant().judge(inquiry, answer) {
            Ok(approval) => return self.approve(approval, account, connect, cause),
            Err(rejection) => rejection,
        };
        let missing = rejection.missing.filter(|_| cause != Cause::Reload);
        if let Some(fetch) = missing.and_then(|name| self.fetch(&name)) {
            // Once the account is here the service is asked again: an answer serves once.
            self.login = Some(Box::new(PendingLogin::new(connect, cause, Asked::Account(fetch))));
            return;
        }
        self.refuse_credentials(&connect, CloseReason::AuthenticationFailure);
        if !rejection.text.is_empty() {
            tracing::warn!("{}", rejection.text);
        }
        system::on_refused_by(&self.server, &self.conn, account, &rejection.text);
    }

    /// Logs the client in to the account and with the permissions that the service in `account` chose.
    fn approve(&mut self, approval: Approval, account: &str, mut connect: Connect, cause: Cause) {
        self.login_end = approval.expires.map(LoginEnd::at);
        self.admission = None;
        // The client's own words are kept for the next question; others see the service's version of them.
        let presented = connect.clone();
        let identity = approved(&approval, account, &mut connect);
        {
            let mut facts = self.conn.facts.lock();
            facts.admission = None;
            facts.approval = Some(Arc::new(approval));
        }
        self.finish_login(connect, cause, Some(identity));
        self.connect = presented;
    }
}
