step logmill apply
shop=$PWD/shop.py
cd "$work"
step python3 "$shop" order desk
step python3 "$shop" order lamp
step python3 "$shop" relay --crash || echo "The relay has crashed after sending the first order."
step python3 "$shop" relay
step logmill consume orders
