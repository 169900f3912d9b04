//! Pages of long lists: a marker names the last item of the page before.

use crate::{error::ApiError, form::Form, response::Node};

type Fields = Vec<(&'static str, Node)>;

/// Returns the request's marker, at which a long list should begin. It is empty for the first page.
pub fn marker(form: &Form<'_>) -> Result<String, ApiError> {
    Ok(form.get("Marker")?.unwrap_or_default())
}

/// One page of items, which come in the order of their names. The response's elements come after
/// the list itself.
pub fn page(
    form: &Form<'_>,
    list: &'static str,
    items: impl Iterator<Item = (String, Node)>,
) -> Result<Fields, ApiError> {
    let (members, mut fields) = select_page(form, items)?;
    fields.insert(0, (list, Node::List(members)));
    Ok(fields)
}

/// Selects the page that the request has from `items`, which are sorted by their markers. Also
/// returns the elements `IsTruncated` and `Marker`.
pub fn select_page<T>(
    form: &Form<'_>,
    items: impl Iterator<Item = (String, T)>,
) -> Result<(Vec<T>, Fields), ApiError> {
    let (marker, most) = (form.get("Marker")?, form.items_max()?);
    let mut rest = items.filter(|(name, _)| marker.as_ref().is_none_or(|marker| name > marker)).peekable();
    let (mut shown, mut last) = (Vec::new(), None);
    while shown.len() < most
        && let Some((name, node)) = rest.next()
    {
        shown.push(node);
        last = Some(name);
    }
    let is_truncated = rest.peek().is_some();
    let mut nodes = vec![("IsTruncated", is_truncated.into())];
    nodes.extend(last.filter(|_| is_truncated).map(|last| ("Marker", last.into())));
    Ok((shown, nodes))
}
