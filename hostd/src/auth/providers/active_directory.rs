//! What the LDAP client does differently for Active Directory.
//!
//! A user's primary group, normally Domain Users, is in neither `memberOf` nor `member`, and
//! `memberOf` lacks nested groups. The attribute `tokenGroups` has the SIDs of all security groups.

use api::identity::{AD_GROUP_FILTER, AD_ID_ATTRIBUTE, LdapSettings};

pub(super) const TOKEN_GROUPS: &str = "tokenGroups";
pub(super) const ACCOUNT_NAME: &str = "sAMAccountName";

/// Whether `tokenGroups` adds to a user's groups. A custom group filter may leave groups out on
/// purpose.
pub(super) fn uses_token_groups(settings: &LdapSettings) -> bool {
    settings.id_attribute.eq_ignore_ascii_case(AD_ID_ATTRIBUTE)
        && (settings.group_search.as_ref()).is_none_or(|search| search.filter == AD_GROUP_FILTER)
}

/// Whether users are found by their `sAMAccountName`.
pub(super) fn uses_account_name(settings: &LdapSettings) -> bool {
    let filter = settings.user_filter.to_ascii_lowercase();
    filter.contains("(samaccountname={username})")
}

/// `ann` for `ann@corp.example`, if `base` is in that domain. Windows accepts this implicit user
/// principal name even if the attribute `userPrincipalName` has another value.
pub(super) fn implicit_account_name<'a>(username: &'a str, base: &str) -> Option<&'a str> {
    let (name, domain) = username.rsplit_once('@')?;
    let is_own = domain.eq_ignore_ascii_case(&domain_labels(base).join("."));
    is_own.then_some(name)
}

/// The DN of the domain that contains `dn`.
pub(super) fn domain_of(dn: &str) -> String {
    let labels = domain_labels(dn).into_iter();
    Vec::from_iter(labels.map(|label| format!("DC={label}"))).join(",")
}

fn domain_labels(dn: &str) -> Vec<&str> {
    let parts = dn.rsplit(',').map_while(|part| part.trim().split_once('='));
    let labels = parts.take_while(|(kind, _)| kind.eq_ignore_ascii_case("dc"));
    let mut labels: Vec<_> = labels.map(|(_, label)| label).collect();
    labels.reverse();
    labels
}

/// A filter for the objects with these binary SIDs (RFC 4515 §3).
pub(super) fn sid_filter(sids: &[Vec<u8>]) -> String {
    let term = |sid: &Vec<u8>| {
        let bytes: String = sid.iter().map(|byte| format!("\\{byte:02x}")).collect();
        format!("(objectSid={bytes})")
    };
    format!("(|{})", sids.iter().map(term).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_directorys_own_domain_is_removed_from_a_name() {
        let base = r"OU=a\,dc=b,OU=Staff, dc=corp,DC=example";
        assert_eq!(domain_of(base), "DC=corp,DC=example");
        assert_eq!(implicit_account_name("ann@Corp.Example", base), Some("ann"));
        for other in ["ann", "ann@example", "ann@other.example"] {
            assert_eq!(implicit_account_name(other, base), None);
        }
    }
}
