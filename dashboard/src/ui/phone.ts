import { createStore, useStore } from "./store";

/** Must match the style sheets. */
const query = matchMedia("(max-width: 760px)");
const isPhone = createStore(query.matches);
query.addEventListener("change", ({ matches }) => isPhone.set(matches));

export const useIsPhone = () => useStore(isPhone);
