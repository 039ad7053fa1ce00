"""The passes over weights, for many nodes at once.

===============  =====================================================================================
encode           `hadamard.rotate`, then `planes.encode`
decode           `planes.decode`
fold             `folding.add_strips`
weighted sum     `signs.accumulate_block_signs`, then `hadamard.unrotate`
clipped sum      `clipping.ClippedSum`
inner products   `signs.gram`, `signs.sign_dots`, `planes.integer_products` and the sums of `norms`
===============  =====================================================================================

Each is written once against an array `namespace`, and gives the same bits in NumPy and in torch on any device. Whatever has an
entry per weight stays on the device of the input. Tables with an entry per block or per node, such as norms, scales and inner
products, are NumPy arrays. `accelerator` runs C kernels behind the same signatures.
"""
