"""A project whose programs are all right, so that nothing may warn of them."""
