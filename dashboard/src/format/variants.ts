/** The name of a variant that only a newer host knows. */
export const variantName = (variant: object) => Object.keys(variant).join(", ");
