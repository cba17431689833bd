// Describes elements, and brings the document in line with a description. Strings only ever become text nodes.
// Elements are kept where they can be, so focus, selection and scrolling outlast an update.

/** h("a.big", {href}, ...children). Attributes: `style` is an object, `on...` a handler; `own` leaves the children alone. */
export function h(name, ...rest) {
  const [tag, ...classes] = name.split(".");
  const attributes = rest[0]?.constructor === Object ? rest.shift() : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return new Description(tag || "div", attributes, rest);
}

class Description {
  constructor(tag, attributes, children) {
    Object.assign(this, { tag, attributes, children });
  }
}

export function render(parent, ...children) {
  let node = parent.firstChild;
  for (const child of children.flat(Infinity)) {
    if (child == null || child === false || child === "") continue;
    const isText = !(child instanceof Description);
    const fits = isText ? node instanceof Text : node?.localName === child.tag && node.id === (child.attributes.id ?? "");
    if (!fits) {
      const made = isText ? new Text() : document.createElement(child.tag);
      if (node) node.replaceWith(made);
      else parent.append(made);
      node = made;
    }
    if (!isText) update(node, child);
    else if (node.data !== String(child)) node.data = child;
    node = node.nextSibling;
  }
  while (node?.nextSibling) node.nextSibling.remove();
  node?.remove();
}

function update(element, { attributes, children }) {
  const before = element.described ?? {};
  for (const name in { ...before, ...attributes }) {
    const value = attributes[name];
    if (value === before[name] || name === "own") continue;
    if (name === "style") {
      for (const key in { ...before.style, ...value }) {
        if (value?.[key] !== before.style?.[key]) element.style.setProperty(key, value?.[key] ?? "");
      }
    } else if (name.startsWith("on")) element[name] = value ?? null;
    else if (value == null) element.removeAttribute(name);
    else element.setAttribute(name, value);
  }
  element.described = attributes;
  if (!attributes.own) render(element, children);
}
